"""``ezthrottle gateway``: the ASGI middleware around a reverse proxy. An *upstream* is a server behind it.

Read ``app`` first, and then:
    The proxy: ``forwarding`` and ``paths`` check a request, ``proxy`` and ``websocket`` relay it, ``response_headers``
    and ``error_format`` shape the response, and ``server`` adapts uvicorn.
    The upstreams: ``upstreams``, ``detection`` (what they are), ``health`` and ``slots``.
    Model servers: ``inference/``.
"""
