"""The app of these tests, in three frameworks. It runs in a folder of its own; OPTIONS has its settings as JSON.

``/work`` appends its ``name`` to the file ``served``. ``/hold`` blocks until the file ``release`` exists, and meanwhile
writes the number of waiting requests to ``waiting``.
"""

import hashlib
import json
import os
import socket
import threading
import time
from contextlib import closing, nullcontext
from enum import StrEnum
from pathlib import Path
from urllib.parse import parse_qs

from ezthrottle_provider import Customer, WSGIFairQueue, set_customer

OPTIONS = {"state_dir": str(Path.cwd()), **json.loads(os.environ.get("OPTIONS", "{}"))}
TOKEN = "the-token-of-the-dashboard"


class Plan(StrEnum):
    """The dispatcher cannot import this class."""

    DEFAULT = "default"
    PRO = "pro"
    FREE = "free"


def customer_of(key):
    if not key or key.startswith("invented"):
        return None
    return Customer(key, tier=next((plan for plan in Plan if key.startswith(plan)), Plan.DEFAULT))


def tenant(headers, scope):
    return dict(headers).get(b"x-tenant")


def note(file, text):
    with Path(file).open("a") as lines:
        lines.write(f"{text}\n")


def events():
    yield b"data: ping\n\n"
    note("holding", os.getpid())
    while not Path("release").exists():
        time.sleep(0.01)


def respond(environ, provider):
    """Return the body for a request."""
    query = {name: value for name, [value] in parse_qs(environ["QUERY_STRING"]).items()}
    key = environ.get("HTTP_X_API_KEY") or environ.get("HTTP_X_USER")
    if os.environ.get("NAMES") and (customer := customer_of(key)):
        set_customer(environ, customer)

    if environ["PATH_INFO"] == "/hold" or "hold" in query:
        note("holding", os.getpid())
        while not Path("release").exists():
            if provider is not None:
                draft = Path(f"waiting.{os.getpid()}.{threading.get_ident()}")
                draft.write_text(str(sum(pool.waiting for pool in provider.snapshot().pools)))
                draft.replace("waiting")
            time.sleep(0.01)
    if "name" in query:
        note("served", query["name"])
    time.sleep(float(query.get("s", 0)))

    is_main = threading.current_thread() is threading.main_thread()
    facts = {"pid": os.getpid(), "is_main": is_main, "multithread": environ["wsgi.multithread"]}
    return json.dumps({**facts, "port": environ["SERVER_PORT"]}).encode()


def flask():
    from flask import Flask, request
    from werkzeug.middleware.dispatcher import DispatcherMiddleware
    from werkzeug.middleware.proxy_fix import ProxyFix

    from ezthrottle_provider.metrics import MetricsApp
    from flask_ezthrottle import FairQueue

    app = Flask(__name__)
    queue = FairQueue(app, **OPTIONS)
    provider = queue.provider_of(app)
    app.add_url_rule("/<path:path>", "any", lambda path: respond(request.environ, provider), methods=["GET", "POST"])
    app.add_url_rule("/events", "events", events)
    app.add_url_rule("/reports/<name>", "report", lambda name: respond(request.environ, provider))
    app.add_url_rule("/free", "free", queue.exempt(lambda: respond(request.environ, provider)))
    app.register_error_handler(429, lambda error: (f"Sorry: {error.refusal.reason}", 429))

    @app.after_request
    def allow_origin(response):
        response.headers["access-control-allow-origin"] = "*"
        return response

    mounts = {"/-/queue": provider.page(token=TOKEN), "/metrics": MetricsApp(provider, token=TOKEN)}
    app.wsgi_app = DispatcherMiddleware(ProxyFix(app.wsgi_app), mounts)
    return app


def authenticate(get_response):
    """Django middleware that finds its user in a cookie, or in a header that the dispatcher does not know."""

    def middleware(request):
        name = request.headers.get("x-user") or request.headers.get("x-api-key") or request.COOKIES.get("sessionid")
        request.user = type("User", (), {"is_authenticated": bool(name), "pk": name})()
        return get_response(request)

    return middleware


def serve_files(get_response):
    """Django middleware that answers before ours, as WhiteNoise does."""

    def middleware(request):
        from django.http import HttpResponse

        is_file = request.path.startswith("/static/")
        return HttpResponse(respond(request.META, None)) if is_file else get_response(request)

    return middleware


urlpatterns = []


def django():
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse, StreamingHttpResponse
    from django.urls import path

    before = [f"{__name__}.serve_files", f"{__name__}.authenticate"]
    middleware = [*before, "django_ezthrottle.middleware.FairQueueMiddleware"]
    settings.configure(
        SECRET_KEY="s" * 50, ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, MIDDLEWARE=middleware, EZTHROTTLE=OPTIONS
    )
    from django_ezthrottle.conf import provider
    from django_ezthrottle.decorators import exempt

    urlpatterns.append(path("events", lambda request: StreamingHttpResponse(events())))
    urlpatterns.append(path("free", exempt(lambda request: HttpResponse(respond(request.META, provider())))))
    urlpatterns.append(path("reports/<slug:name>", lambda request, name: HttpResponse(respond(request.META, None))))
    urlpatterns.append(path("<path:rest>", lambda request, rest: HttpResponse(respond(request.META, provider()))))
    return get_wsgi_application()


def plain(provider=lambda: None):
    def app(environ, start_response):
        body = respond(environ, provider())
        start_response("200 OK", [("content-length", str(len(body)))])
        return [body]

    return app


def wsgi():
    app = WSGIFairQueue(plain(lambda: app.provider), **OPTIONS)
    return app


def with_cleanup(app):
    """After the response to ``/cleanup``, the thread stays busy until the file ``release`` exists."""

    def run(environ, start_response):
        body = app(environ, start_response)
        with closing(body) if hasattr(body, "close") else nullcontext():
            yield from body
        if environ["PATH_INFO"] == "/cleanup":
            # This ends the response, whatever its framing.
            environ["gunicorn.socket"].shutdown(socket.SHUT_WR)
            while not Path("release").exists():
                time.sleep(0.01)

    return run


def flask_with_cleanup():
    return with_cleanup(flask())


def django_with_cleanup():
    return with_cleanup(django())


def own_redis():
    import redis

    app = WSGIFairQueue(plain(lambda: app.provider), redis=redis.Redis.from_url(os.environ["REDIS"]), **OPTIONS)
    return app


def echo():
    """Describes each request. It has the middleware, but sends none of its headers."""

    def app(environ, start_response):
        if environ["PATH_INFO"] == "/hold":
            return plain()(environ, start_response)
        seen = {name: value for name, value in environ.items() if name.isupper() and not name.endswith("_PORT")}
        if environ["PATH_INFO"] != "/unread":
            seen["body"] = hashlib.sha256(environ["wsgi.input"].read()).hexdigest()
        body = json.dumps(seen, sort_keys=True).encode()
        is_chunked = environ["PATH_INFO"] == "/chunked"
        start_response("200 OK", [] if is_chunked else [("content-length", str(len(body)))])
        if environ["PATH_INFO"] == "/file":
            Path("file").write_bytes(body)
            return environ["wsgi.file_wrapper"](Path("file").open("rb"))
        return [body[:10], body[10:]]

    return WSGIFairQueue(app, **{**OPTIONS, "headers": []}) if os.environ.get("QUEUE") else app
