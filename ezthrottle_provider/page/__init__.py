"""The live page, and the analysis that says in a sentence how things are.

Read the modules in this order: ``moments`` (the values), ``analysis`` (the sentence: pure) with ``route_changes``
(which routes are slow), ``reading`` (what a scheduler tells), ``history`` (once a second, bounded, for as long as the
process runs) and ``pauses`` (its thread, and why no request waits for it). They run in every provider. The others are
for whoever opens the page:
``sources`` and ``outbound`` (what it shows), ``html``, ``parts``, ``job_views`` and ``views`` (how), ``access`` (to
whom), ``app`` (the ASGI and WSGI app), ``server`` (for ``ezthrottle page``).
"""

from __future__ import annotations
