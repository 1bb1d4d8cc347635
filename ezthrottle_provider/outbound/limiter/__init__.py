"""A blocking rate limiter for threads and tasks.

A ``Turn`` (``client_mode/turn.py``) uses all of the pacer, and the job engine only its budgets and totals.
Start with ``pacer``, which wakes each request when the rules in ``granting`` let the request start.
"""
