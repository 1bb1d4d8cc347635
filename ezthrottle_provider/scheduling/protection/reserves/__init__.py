"""Keeps the last slots of a limit free for other customers than those who hold many.

Start with ``reserve``, which has the rules for one process. ``shared_reserve`` has those for ``max_concurrent_total``,
and ``slot_reserve`` applies both to a pool. ``holders`` counts who holds what, also for ``scheduling/semaphore/``.
"""
