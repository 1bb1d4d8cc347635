"""The same as `asgi_apps` for WSGI servers: Flask and Django with what is usual there, and middleware around either.

In ``/inside/NAME/`` the queue is the framework's integration, in ``/outside/NAME/`` a ``WSGIFairQueue`` around it all.
"""

import gc
import json
import time
from collections.abc import Callable, Iterable
from functools import cache
from threading import Lock
from typing import Any, Final

import flask
import flask_cors
import flask_login
import prometheus_client
import sentry_sdk
from django.core.handlers.wsgi import WSGIHandler
from sentry_sdk.integrations.django import DjangoIntegration
from sentry_sdk.integrations.flask import FlaskIntegration
from werkzeug.middleware.proxy_fix import ProxyFix
from werkzeug.wsgi import ClosingIterator

from ezthrottle_provider import WSGIFairQueue
from flask_ezthrottle import FairQueue
from tests.inbound.parity.captured_output import (
    QUEUE,
    TOKEN,
    Counts,
    begin,
    errors,
    hold,
    report,
    request_id,
    running,
    track_errors,
)
from tests.inbound.parity.django_apps import DJANGO, make_django

__all__ = ["STACKS", "app"]

Environ = dict[str, Any]
App = Callable[[Environ, Callable[..., Any]], Iterable[bytes]]


# -- Flask -------------------------------------------------------------------------------------------------------------


def make_flask(stack: str, *, queued: bool) -> App:
    app = flask.Flask("example")
    app.secret_key = "only for this test"
    if queued:
        FairQueue(app, **QUEUE)
    for extension in FLASK[stack]:
        extension(app)

    @app.route("/", methods=["GET", "POST"])
    def show() -> dict[str, object]:
        return report(flask.request.get_data(), flask.session, getattr(flask.g.get("_login_user"), "id", None))

    @app.post("/echo")
    def echo() -> bytes:
        return flask.request.get_data()

    @app.post("/reject")
    def reject() -> tuple[str, int]:
        return "no", 401

    @app.get("/fail")
    def fail() -> str:
        raise LookupError("expected failure")

    @app.get("/follow/")
    def follow() -> flask.Response:
        return flask.Response(iter(["hello"]), headers={"content-length": "5"})

    @app.get("/hold/")
    def keep() -> flask.Response:
        return flask.Response(hold(flask.request.query_string.decode()))

    return app


def use_functions(app: flask.Flask) -> None:
    """Look at each request before and after it."""

    @app.before_request
    def begin() -> None:
        flask.g.size = len(flask.request.get_data())

    @app.after_request
    def end(response: flask.Response) -> flask.Response:
        response.headers["x-measured"] = flask.g.size
        return response


def log_in(app: flask.Flask) -> None:
    """Know one customer by its token."""
    manager = flask_login.LoginManager(app)

    @manager.request_loader
    def load(request: flask.Request) -> flask_login.UserMixin | None:
        user = flask_login.UserMixin()
        user.id = request.authorization.token if request.authorization else None
        return user if user.id == TOKEN else None

    app.before_request(lambda: None if flask_login.current_user.is_authenticated else ("unknown token", 401))


FLASK: Final[dict[str, list[Callable[[flask.Flask], object]]]] = {
    "flask": [],
    "flask with functions": [use_functions],
    "flask with a body limit": [lambda app: app.config.update(MAX_CONTENT_LENGTH=1000)],
    "flask-cors": [flask_cors.CORS],
    "flask-login": [log_in],
}


# -- around either -----------------------------------------------------------------------------------------------------


def log_ids(app: App) -> App:
    """Keep the id of a request in a context variable."""

    def middleware(environ: Environ, start_response: Callable[..., Any]) -> Iterable[bytes]:
        request_id.set(environ["HTTP_X_REQUEST_ID"])
        return app(environ, start_response)

    return middleware


def count_responses(app: App) -> App:
    """Count the responses, and show the counts beside the app."""
    counts = Counts()
    metrics = prometheus_client.make_wsgi_app(counts.registry)

    def middleware(environ: Environ, start_response: Callable[..., Any]) -> Iterable[bytes]:
        def count(status: str, *arguments: Any) -> Any:
            counts.responses.labels(environ["HTTP_X_REQUEST_ID"], status[:3]).inc()
            return start_response(status, *arguments)

        return metrics(environ, start_response) if environ["PATH_INFO"] == "/metrics" else app(environ, count)

    return middleware


AROUND: Final[dict[str, Callable[[App], App]]] = {
    "a proxy": lambda app: ProxyFix(app, x_for=1),
    "request ids": log_ids,
    "prometheus": count_responses,
    "sentry": lambda app: app,  # it puts itself around each app
}
STACKS: Final = [*FLASK, *DJANGO, *(f"{kind} and {name}" for kind in ("flask", "django") for name in AROUND)]
creation_lock = Lock()


@cache
def make(queue: str, stack: str) -> App:
    stack, _, around = stack.partition(" and ")
    inside = queue == "inside"
    app = make_flask(stack, queued=inside) if stack in FLASK else make_django(stack, WSGIHandler, queued=inside)
    if around:
        app = AROUND[around](app)
    return WSGIFairQueue(app, **QUEUE) if queue == "outside" else app


def app(environ: Environ, start_response: Callable[..., Any]) -> Iterable[bytes]:
    """Do what `asgi_apps.app` does."""
    if environ["PATH_INFO"] == "/idle":
        while running:
            time.sleep(0.001)
        gc.collect()  # as there
        body = json.dumps(errors).encode()
        errors.clear()
        start_response("200 OK", [("Content-Length", str(len(body)))])
        return [body]
    _, queue, stack, path = environ["PATH_INFO"].split("/", 3)
    with creation_lock:
        begin()
        if not stack.endswith("sentry"):
            sentry_sdk.get_global_scope().set_client(None)
        elif not sentry_sdk.is_initialized():
            track_errors([FlaskIntegration(), DjangoIntegration()])
        variant = make(queue, stack)
    environ["PATH_INFO"] = f"/{path}"
    request_id.set("")  # a thread keeps that of its last request
    running.add(here := object())
    return ClosingIterator(variant(environ, start_response), lambda: running.remove(here))
