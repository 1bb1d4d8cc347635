"""The rules that client mode and jobs share: when a request may start, and whether it is retried. No I/O.

Start with ``job`` (the description of a request, in client mode too), then ``ratelimit/`` and ``retry/``.
"""
