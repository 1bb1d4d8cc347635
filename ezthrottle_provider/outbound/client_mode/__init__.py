"""Client mode: the application sends a request itself, and waits in memory for the request's turn. Nothing is stored.

Start with ``turn``, the block around one attempt. ``Throttle`` and the transports all use that block, and the block
waits in ``outbound/limiter/``.
"""
