"""Pacing: how fast a destination may be called, and by which way. Pure: no clock, no I/O.

Read ``limits`` (the pace of one API key), ``rate_headers`` and ``wait_times`` (what answers say of it),
``pauses`` (who waits after a refusal), ``hangs`` (and beside calls that hang), ``budgets`` with ``windows`` and
``costs`` (tokens and other units), ``retry_budget`` (how much is tried again during an outage), ``routes`` (which way
works) and ``hedging`` (a second try for a late call).
"""

from __future__ import annotations

__all__: list[str] = []
