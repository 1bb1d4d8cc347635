"""The *app's pools*: its database connections, its threads, and whatever it guards with a ``FairSemaphore``.

``counted_pool`` puts the semaphore of ``scheduling/semaphore/`` behind a lock. ``libraries`` connects the adapters
in ``integrations/pools_ezthrottle`` to the libraries that the app imports, and ``usage`` says who holds the places.
How a request asks for one and waits is in ``app_pools/checkouts.py`` and ``checkout_waits.py``.

A blocking checkout in the event loop cannot wait, so its place is kept beforehand: ``route_habits`` learns for which
requests, ``promises`` keeps the places, and ``loop_pools`` knows the pools. ``app_pools/loop_checkouts.py`` uses them.
"""
