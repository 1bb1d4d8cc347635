"""Watches a process, and says in a sentence how things are: for the log, the live page and ``ezthrottle status``.

Read the modules in this order: ``moments`` (the values), ``reading`` (what a scheduler tells), ``analysis`` (what
follows from the readings: pure) with ``pool_analysis`` and ``route_changes``, ``story`` (keeps the sentence steady, and
records what happened), ``history`` (one reading a second, for an hour) and ``background`` (why no request waits for
it).
"""

from __future__ import annotations

__all__: list[str] = []
