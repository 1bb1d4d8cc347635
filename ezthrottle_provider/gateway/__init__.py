"""``ezthrottle gateway``: the ASGI middleware around a reverse proxy. An *upstream* is a server behind it.

Start with ``app``, then read ``proxy``, which relays a request. ``inference/`` has what only model servers need.
"""
