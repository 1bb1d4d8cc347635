"""An app whose API keys are its customers' ids. INTERFACE is "asgi" or "wsgi"."""

import os

from ezthrottle_provider import ASGIFairQueue, Customer, WSGIFairQueue

OPTIONS = {"config": "ezthrottle.toml", "resolve": Customer}


async def asgi(scope, receive, send):
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b""})


def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [b""]


app = ASGIFairQueue(asgi, **OPTIONS) if os.environ["INTERFACE"] == "asgi" else WSGIFairQueue(wsgi, **OPTIONS)
