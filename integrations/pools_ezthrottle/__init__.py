"""Adapters that let customers take turns at the pools of other libraries. The middleware connects them by itself.

Each module has one function, ``connect``, which gets the library's module. It first checks all that it relies on, and
only then wraps the methods with which a place is taken and returned. The library's own limit stays in force behind
ours, so a fault in the count can never open more connections than the app has allowed.

Start with ``sqlalchemy_pools``; the other adapters follow its pattern.
"""
