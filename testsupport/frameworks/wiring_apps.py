"""One small API in each framework, wired as a ``Setup`` says, on a real server.

What has no middleware is a property of a process. So ``python -m`` this module with a framework's name reads setups
from its input, forks for each, and prints what each has logged.
"""

import http.client
import json
import logging
import os
import socket
import sys
import tempfile
import threading
import time
import traceback
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module
from pathlib import Path
from wsgiref.simple_server import WSGIRequestHandler, make_server

import uvicorn

from ezthrottle_provider import (
    ASGIFairQueue,
    ConfigError,
    Customer,
    Provider,
    WSGIFairQueue,
    set_cost,
    set_customer,
    take_quota,
)
from ezthrottle_provider.inbound.runtime import LIVE_RUNTIMES
from ezthrottle_provider.inbound.wiring import checks, missing_middleware
from ezthrottle_provider.testing import FakeClock

FRAMEWORKS = ("fastapi", "flask", "django", "django-asgi")
VIEWS = {"/api/login": "POST", "/api/search": "GET", "/api/v1/health": "GET", "/news/health": "GET", "/ready": "GET"}
PRELOADED = {
    "fastapi": ["starlette_ezthrottle"],
    "flask": ["flask_ezthrottle"],
    "django": ["django_ezthrottle.middleware", "django_ezthrottle.decorators", "django.views.generic"],
}
CALLS = {
    "": lambda request: None,
    "set_customer": lambda request: set_customer(request, "acme"),
    "set_cost": lambda request: set_cost(request, 2),
    "take_quota": lambda request: take_quota(request, {"logins": 1}, key="ada", quota="100/hour"),
    "take_unit": lambda request: take_quota(request, {"logins": 1}),
    "plan": lambda request: set_customer(request, Customer("acme", quota="100/minute")),
    "swapped": lambda request: set_customer("acme", request),
}


@dataclass(frozen=True)
class Setup:
    """How an app is wired, and the requests that it gets."""

    config: dict = field(default_factory=dict)
    file: str = ""  # the text of a config file
    has_middleware: bool = True
    provider: str = ""  # a ``Provider`` that the app creates: "passed" to the middleware, or "forgotten"
    outer_queue: str = ""  # the ASGI or WSGI middleware around the app, with its "own" or the "same" provider
    quota_on: str = ""  # the path of a view with a ``policy``
    call: str = ""  # what each view does: a key of ``CALLS``
    call_in: str = "view"  # where else: in "inner" or "outer" middleware before the view, or in the outer "after" it
    workers: int = 1
    prefix: str = ""  # ``root_path`` or ``SCRIPT_NAME``
    has_catch_all: bool = False
    requests: tuple = (("GET", "/api/search", {}),)


def call(setup, place, request):
    if place == setup.call_in:
        CALLS[setup.call](request)


def fastapi_app(setup, options):
    from fastapi import Depends, FastAPI, Request

    from starlette_ezthrottle import FairQueueMiddleware, policy

    def view(request):
        call(setup, "view", request)

    def add_middleware(before, after):
        async def dispatch(request, call_next):
            call(setup, before, request)
            response = await call_next(request)
            call(setup, after, request)
            return response

        if setup.call_in in (before, after):
            app.middleware("http")(dispatch)

    view.__annotations__["request"] = Request
    app = FastAPI()
    provider = Provider(**options) if setup.provider else None
    add_middleware("inner", "")
    if setup.has_middleware:
        app.add_middleware(FairQueueMiddleware, **({"provider": provider} if setup.provider == "passed" else options))
    add_middleware("outer", "after")
    for path, method in _views(setup, "/{rest:path}").items():
        dependencies = [Depends(policy(quota="50/minute"))] if path == setup.quota_on else []
        app.add_api_route(path, view, methods=[method], dependencies=dependencies)
    return app, provider


def flask_app(setup, options):
    import flask

    from flask_ezthrottle import FairQueue

    app = flask.Flask("example")
    provider = Provider(**options) if setup.provider else None
    if setup.has_middleware:
        FairQueue(app, **({"provider": provider} if setup.provider == "passed" else options))
    app.url_value_preprocessor(lambda *_: call(setup, "outer", flask.request))
    app.before_request(lambda: call(setup, "inner", flask.request))
    app.teardown_request(lambda error: call(setup, "after", flask.request))
    for path, method in _views(setup, "/<path:rest>").items():

        def view(**arguments):
            return call(setup, "view", flask.request) or ""

        decorated = FairQueue.policy(quota="50/minute")(view) if path == setup.quota_on else view
        app.add_url_rule(path, path, decorated, methods=[method])
    return app, provider


def django_app(setup, options, *, is_asgi):
    import django
    from django.conf import settings
    from django.core.handlers.asgi import ASGIHandler
    from django.core.handlers.wsgi import WSGIHandler
    from django.http import HttpResponse
    from django.urls import path as route
    from django.views import View

    from django_ezthrottle import conf
    from django_ezthrottle.decorators import policy

    def handler(self, request, **arguments):
        return HttpResponse(call(setup, "view", request) or "")

    middleware = ["django_ezthrottle.middleware.FairQueueMiddleware"] * setup.has_middleware
    if setup.call_in != "view":
        middleware = [f"{__name__}.outer_middleware", *middleware, f"{__name__}.inner_middleware"]
    settings.configure(ALLOWED_HOSTS=["*"], LOGGING_CONFIG=None, MIDDLEWARE=middleware, EZTHROTTLE=options, SETUP=setup)
    django.setup()
    urls = []
    for path, method in _views(setup, "/<path:rest>").items():
        view = type("Example", (View,), {method.lower(): handler}).as_view()
        urls.append(route(path[1:], policy(quota="50/minute")(view) if path == setup.quota_on else view))
    settings.ROOT_URLCONF = tuple(urls)

    provider = {"": lambda: None, "passed": conf.provider, "forgotten": lambda: Provider(**options)}[setup.provider]()
    return ASGIHandler() if is_asgi else WSGIHandler(), provider


def django_middleware(before, after, get_response):
    from django.conf import settings

    def middleware(request):
        call(settings.SETUP, before, request)
        response = get_response(request)
        call(settings.SETUP, after, request)
        return response

    return middleware


outer_middleware = partial(django_middleware, "outer", "after")
inner_middleware = partial(django_middleware, "inner", "")


def _views(setup, catch_all):
    return {**VIEWS, catch_all: "POST"} if setup.has_catch_all else VIEWS


class QuietHandler(WSGIRequestHandler):
    def log_message(self, *arguments):
        pass


def serve(app, prefix, *, is_asgi):
    """Start a server in a thread, and return its port."""
    if is_asgi:
        listener = socket.create_server(("127.0.0.1", 0))
        config = uvicorn.Config(app, log_config=None, proxy_headers=False, root_path=prefix, ws="none")
        threading.Thread(target=uvicorn.Server(config).run, args=([listener],), daemon=True).start()
        return listener.getsockname()[1]

    server = make_server("127.0.0.1", 0, app, handler_class=QuietHandler)
    server.base_environ["SCRIPT_NAME"] = prefix
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_port


def send(port, method, path, headers):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    connection.request(method, path, headers=headers)
    response = connection.getresponse()
    response.read()
    connection.close()
    return response.status


def note_error(errors, code, offset, error):
    """Each framework and server reports an exception in its own way."""
    is_ours = isinstance(error, ConfigError) or (isinstance(error, TypeError) and "first argument of" in str(error))
    if is_ours:
        errors[str(error) if isinstance(error, ConfigError) else f"Type {error}"] = None


def log_of(framework, setup):
    """Send an app its requests three times, and return its warnings and errors."""
    lines = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("ezthrottle_provider").addHandler(handler)
    errors = {}
    sys.monitoring.use_tool_id(3, "errors")
    sys.monitoring.register_callback(3, sys.monitoring.events.RAISE, partial(note_error, errors))
    sys.monitoring.set_events(3, sys.monitoring.events.RAISE)
    os.environ["WEB_CONCURRENCY"] = str(setup.workers)
    # The tests in tests/inbound/wiring cover these delays.
    missing_middleware._PATIENCE_S = checks._SURVEY_DELAY_S = 0.0

    options = {"clock": FakeClock(), **setup.config}
    if setup.file:
        options["config"] = Path(os.environ["EZTHROTTLE_STATE_DIR"], "app.toml")
        options["config"].write_text(setup.file)
    is_asgi = framework in ("fastapi", "django-asgi")
    if framework.startswith("django"):
        app, provider = django_app(setup, options, is_asgi=is_asgi)
    else:
        app, provider = (fastapi_app if is_asgi else flask_app)(setup, options)
    if setup.outer_queue:
        outer_options = {"provider": provider} if setup.outer_queue == "same" else options
        app = (ASGIFairQueue if is_asgi else WSGIFairQueue)(app, **outer_options)

    port = serve(app, setup.prefix, is_asgi=is_asgi)
    statuses = set()
    for _ in range(3):
        for request in setup.requests:
            statuses.add(send(port, *request))
        for one in tuple(LIVE_RUNTIMES):
            # A response is sent before its request has ended.
            while one.gate.scheduler.pools["default"].in_flight:
                time.sleep(0.001)
            if one.lifecycle.started:
                one.gate.ticks.tick()
    assert statuses <= {200} or errors, statuses
    return [*lines, *errors]


def log_in_child(framework, setup):
    with tempfile.TemporaryDirectory() as folder:
        result = Path(folder, "result")
        if child := os.fork():
            os.waitpid(child, 0)
            return json.loads(result.read_text())
        try:
            os.environ["EZTHROTTLE_STATE_DIR"] = folder
            result.write_text(json.dumps(log_of(framework, setup)))
        except BaseException:  # the child must not return into its parent's loop
            result.write_text(json.dumps([traceback.format_exc()]))
        os._exit(0)


if __name__ == "__main__":
    name = sys.argv[1]
    # The children inherit what is loaded here.
    for module in PRELOADED[name.removesuffix("-asgi")]:
        import_module(module)
    uvicorn.Config(QuietHandler, log_config=None, ws="none").load()
    for line in sys.stdin:
        sys.stdout.write(json.dumps(log_in_child(name, Setup(**json.loads(line)))) + "\n")
        sys.stdout.flush()
