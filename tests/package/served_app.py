"""A program that starts an app, serves requests, and prints the modules that each step has imported, as JSON.

    python served_app.py DOOR CASE

A door is a way to add the middleware. A case is the JSON of the arguments of ``main``. This file imports nothing of
the library at its top, and nothing of the tests.
"""

import asyncio
import io
import json
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

KEY = "a key that is long enough"


def wsgi_sender(app):
    def send():
        statuses = []
        environ = {
            "REQUEST_METHOD": "GET",
            "PATH_INFO": "/work",
            "HTTP_X_API_KEY": KEY,
            "REMOTE_ADDR": "192.0.2.1",
            "SERVER_NAME": "localhost",
            "SERVER_PORT": "80",
            "wsgi.input": io.BytesIO(),
            "wsgi.errors": sys.stderr,
            "wsgi.url_scheme": "http",
        }
        body = app(environ, lambda status, *arguments: statuses.append(int(status[:3])))
        list(body)
        if hasattr(body, "close"):
            body.close()
        return statuses[-1]

    return send


def asgi_sender(app, *, has_lifespan=False):
    async def start():
        events = asyncio.Queue()
        replies = asyncio.Queue()
        events.put_nowait({"type": "lifespan.startup"})
        task = asyncio.create_task(app({"type": "lifespan"}, events.get, replies.put))
        await replies.get()
        return task, events

    async def request():
        scope = {"type": "http", "method": "GET", "path": "/work", "query_string": b"", "client": ("192.0.2.1", 1)}
        scope["headers"] = [(b"x-api-key", KEY.encode())]
        events = asyncio.Queue()
        replies = asyncio.Queue()
        events.put_nowait({"type": "http.request"})
        await app(scope, events.get, replies.put)
        return replies.get_nowait()["status"]

    def send():
        return asyncio.run_coroutine_threadsafe(request(), loop).result()

    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    if has_lifespan:
        # A loop does not keep its tasks alive.
        send.lifespan = asyncio.run_coroutine_threadsafe(start(), loop).result()
    return send


# Each door returns its provider, and a function that sends a request and returns the status.


def bare_wsgi(config, policy, handle):
    from ezthrottle_provider import WSGIFairQueue

    def app(environ, start_response):
        handle(environ)
        start_response("200 OK", [])
        return [b""]

    queue = WSGIFairQueue(app, **config)
    return queue.provider, wsgi_sender(queue)


def bare_asgi(config, policy, handle):
    from ezthrottle_provider import ASGIFairQueue

    async def app(scope, receive, send):
        handle(scope)
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body"})

    queue = ASGIFairQueue(app, **config)
    return queue.provider, asgi_sender(queue)


def fastapi(config, policy, handle):
    from fastapi import Depends, FastAPI, Request

    import starlette_ezthrottle
    from ezthrottle_provider import Provider

    def view(request):
        handle(request)

    view.__annotations__["request"] = Request
    provider = Provider(config)
    app = FastAPI()
    app.add_middleware(starlette_ezthrottle.FairQueueMiddleware, provider=provider)
    app.get("/work", dependencies=[Depends(starlette_ezthrottle.policy(**policy))])(view)
    return provider, asgi_sender(app, has_lifespan=True)


def flask(config, policy, handle):
    from flask import Flask, request

    from flask_ezthrottle import FairQueue

    app = Flask(__name__)
    app.config.update({f"EZTHROTTLE_{key.upper()}": value for key, value in config.items()})
    queue = FairQueue(app)

    @app.get("/work")
    @queue.policy(**policy)
    def view():
        handle(request)
        return ""

    with app.app_context():
        return queue.provider, wsgi_sender(app)


def set_up_django(config, policy, handle):
    from django import setup
    from django.conf import settings
    from django.http import HttpResponse
    from django.urls import path

    middleware = ["django_ezthrottle.middleware.FairQueueMiddleware"]
    settings.configure(
        ROOT_URLCONF=__name__, INSTALLED_APPS=["django_ezthrottle"], MIDDLEWARE=middleware, EZTHROTTLE=config
    )
    setup()
    from django_ezthrottle import conf, decorators

    @decorators.policy(**policy)
    def view(request):
        handle(request)
        return HttpResponse()

    globals()["urlpatterns"] = [path("work", view)]
    return conf.provider()


def django_wsgi(config, policy, handle):
    from django.core.handlers.wsgi import WSGIHandler

    provider = set_up_django(config, policy, handle)
    return provider, wsgi_sender(WSGIHandler())


def django_asgi(config, policy, handle):
    from django.core.handlers.asgi import ASGIHandler

    provider = set_up_django(config, policy, handle)
    return provider, asgi_sender(ASGIHandler())


DOORS = {door.__name__: door for door in (bare_wsgi, bare_asgi, fastapi, flask, django_wsgi, django_asgi)}


def serve(provider, send, threads):
    """Send a first request, one that queues and one that is rejected, and do the periodic work. Return the statuses."""
    first = send()

    provider.runtime.gate.pause(paused=True)
    queued = threads.submit(send)
    while not queued.done() and not provider.snapshot().pools[0].waiting:
        time.sleep(0.005)
    rejected = send()
    provider.runtime.gate.pause(paused=False)
    statuses = [first, queued.result(), rejected, send()]

    provider.runtime.gate.ticks.tick()
    provider.runtime.monitor.take_sample()
    # The paths of the config are checked some seconds after the first request.
    for delay_s in (0, 60):
        provider.runtime.wiring.on_tick(provider.runtime.gate.clock() + delay_s)
    return statuses


def main(door, *, config=(), policy=(), setup="", handler="", change=""):
    """Run the code ``setup`` as the app's imports, ``change`` after the startup, and ``handler`` in each request."""
    names = {}
    exec(setup, names)
    config = {"max_concurrent": 1, "max_queue": 1, "max_wait": 60, **dict(config)}
    provider, send = DOORS[door](config, dict(policy), lambda request: exec(handler, {**names, "request": request}))
    names["provider"] = provider
    exec(change, names)

    at_startup = set(sys.modules)
    with ThreadPoolExecutor() as threads:
        statuses = serve(provider, send, threads)
    in_requests = set(sys.modules) - at_startup
    json.dump({"at_startup": sorted(at_startup), "in_requests": sorted(in_requests), "statuses": statuses}, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1], **json.loads(sys.argv[2]))
