"""The rules that client mode and jobs share: when a request may start, and whether it is retried. No I/O.

Start with ``call`` (the description of a request), then ``ratelimit/`` and ``retry/``.
"""
