"""The *app's pools*: its database connections, its threads, and whatever it guards with a ``FairSemaphore``.

Start with ``checkouts``, where a request asks for a connection or a thread. ``app_pool`` puts the semaphore of
``scheduling/semaphore/`` behind a lock. The adapters for libraries are in ``integrations/pools_ezthrottle``.

A blocking checkout in the event loop cannot wait, so a connection is kept for it beforehand (``loop_checkouts``).
"""
