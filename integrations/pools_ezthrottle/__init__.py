"""Adapters that let customers take turns at the pools of other libraries. The middleware connects them by itself.

Each module has one function, ``connect``, which gets the library's module. It first checks all that it relies on, and
only then wraps the methods with which a place is taken and returned. The library's own limit stays in force behind
ours, so a fault in the count can never open more connections than the app has allowed.

``sqlalchemy_pools``  ``QueuePool``, sync and async
``psycopg_pools``     ``ConnectionPool`` and ``AsyncConnectionPool``, and so Django's pool
``asyncpg_pools``     ``asyncpg.Pool``
``anyio_threads``     the threads in which Starlette and FastAPI run ``def`` handlers and dependencies
``statements``        times the statements of these libraries, for the windows at the database
``internals``         the check of a library's private names
"""
