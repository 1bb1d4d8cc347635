"""Keeps the last slots of a limit free for other customers than those who hold many.

Start with ``reserve``, which has the rules. ``slot_reserve`` applies them to a pool, and ``holders`` counts who holds
what, also for ``scheduling/semaphore/``. Over several processes, Redis applies them (``sharing/lua/line_reserve.lua``).
"""
