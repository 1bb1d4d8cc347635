"""Several processes act as one through Redis: they share what customers used, limits, paces and quotas.

``connection/`` reaches Redis, and knows nothing of all this. Read the rest in the order of an exchange, the round trip
that carries all messages of a process:

1. ``sync_thread``: the background thread that makes the exchanges; ``breaker`` says when Redis is not asked.
2. ``process_state``: which messages an exchange has, when (``redis_time``), and what the replies change in this
process. Each part of it has a
   module: ``shared_usage`` (what customers used), ``leases`` (limits), ``reserved_times`` (paces), ``quota_sync``.
3. ``messages``: the requests and replies as values; ``lua/`` has the scripts that Redis runs for them.
4. ``status`` (what a process publishes of itself) and ``overview`` (all processes together): ``ezthrottle status``.
   ``operator_changes``: what somebody changes on the live page, for all processes; ``notices``: the switch, new
   plans and forgotten customers, which also go through a file where there is no Redis.
5. ``joining``: how a process gets all of these.

What customers used is shared as *tags* (normalised service), a limit as *leases*, a pace as *reserved send times*. A
request that has a slot in its own process never waits for Redis.
"""

from __future__ import annotations

__all__: list[str] = []
