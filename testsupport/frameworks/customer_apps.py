"""One API in each framework, which authenticates its customers itself.

``/work`` needs a credential, and so does ``/view``, which has a quota of its own; ``/public`` needs none. With the
header ``x-hold``, a handler runs until ``/-/release``. ``wsgi`` and ``asgi`` serve any number of workers in one
process: the header ``x-worker`` says which one a request is for, and how that one is configured.
"""

import asyncio
import json
import re
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import cache
from unittest.mock import patch

from testsupport.frameworks.django_project import FAIR_QUEUE  # first: it configures Django

# isort: split
import fastapi
import flask
from django.contrib.auth.backends import BaseBackend
from django.contrib.auth.models import User
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse
from django.test import override_settings
from django.urls import path
from django.utils.deprecation import MiddlewareMixin
from ninja import NinjaAPI
from rest_framework.authentication import BaseAuthentication
from rest_framework.permissions import IsAuthenticated
from rest_framework.views import APIView

from django_ezthrottle.decorators import policy
from ezthrottle_provider import Provider, set_customer, set_customer_async
from ezthrottle_provider.instrumentation import Granted, Hinted
from ezthrottle_provider.testing import FakeClock, RecordingHook
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware
from starlette_ezthrottle import policy as fastapi_policy
from testsupport.helpers import soon

VIEW_QUOTA = {"quota": "10/minute", "strategy": "moving-window"}
BACKEND = f"{__name__}.Backend"

WORKERS: dict[str, Worker] = {}
_current: ContextVar[Worker] = ContextVar("worker")
_lock = threading.Lock()
_until_exit = ExitStack()


class Worker:
    """An app with a provider of its own. ``app`` is "framework/how the customer is found/interface"."""

    def __init__(self, app: str, options: dict, has_fake_clock: bool, number: int) -> None:
        self.framework, self.naming, interface = app.split("/")
        self.clock = FakeClock(100.0)
        self.provider = Provider(**options, **({"clock": self.clock} if has_fake_clock else {}))
        self.seen = RecordingHook()
        self.provider.hooks.add(self.seen)
        self.runs: list[None] = []
        self.released = threading.Event()
        _current.set(self)
        if self.framework in ("fastapi", "flask"):
            self.app = (fastapi_app if self.framework == "fastapi" else flask_app)(self)
        else:
            self.app = (ASGIHandler if interface == "asgi" else WSGIHandler)()

    def control(self, action: str, account: str) -> bytes:
        if action == "start":
            self.provider.runtime.lifecycle.start_blocking()
        elif action == "release":
            self.released.set()
        elif action == "close":
            self.provider.close()
        sharing = self.provider.sharing()
        state = {
            "runs": len(self.runs),
            "queued_as": [event.customer for event in self.seen.of(Granted)],
            "warnings": [[event.id, event.text] for event in self.seen.of(Hinted)],
            "is_connected": sharing is not None and not sharing.alone and sharing.exchanges > 0,
            "used": [quota.used for quota in self.provider.usage(account)] if account else [],
        }
        return json.dumps(state).encode()


def worker_of(description: str) -> Worker:
    with _lock:
        if description not in WORKERS:
            WORKERS[description] = Worker(**json.loads(description))
    _current.set(WORKERS[description])
    return WORKERS[description]


def wsgi(environ, start_response):
    if "HTTP_X_WORKER" not in environ:  # a check whether the server is up
        start_response("204 No Content", [])
        return []
    worker = worker_of(environ["HTTP_X_WORKER"])
    if environ["PATH_INFO"].startswith("/-/"):
        start_response("200 OK", [])
        return [worker.control(environ["PATH_INFO"][3:], environ["QUERY_STRING"])]
    return worker.app(environ, start_response)


async def asgi(scope, receive, send):
    status = 204
    body = b""
    if description := dict(scope["headers"]).get(b"x-worker"):
        worker = worker_of(description.decode())
        if not scope["path"].startswith("/-/"):
            await worker.app(scope, receive, send)
            return
        status = 200
        body = await asyncio.to_thread(worker.control, scope["path"][3:], scope["query_string"].decode())
    await send({"type": "http.response.start", "status": status, "headers": []})
    await send({"type": "http.response.body", "body": body})


@contextmanager
def django_settings() -> Iterator[None]:
    """Give each worker its own URLs and provider, where Django has one for the whole process."""
    middleware = [
        f"{__name__}.ChooseUrls",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        FAIR_QUEUE,
    ]
    with (
        override_settings(MIDDLEWARE=middleware, AUTHENTICATION_BACKENDS=[BACKEND]),
        patch("django_ezthrottle.middleware.get_runtime", lambda: _current.get().provider.runtime),
    ):
        yield


def for_server(interface: str = "asgi"):
    _until_exit.enter_context(django_settings())
    return asgi if interface == "asgi" else wsgi


# What all frameworks share


def user_id(headers) -> int | None:
    """Return the user of a valid credential, such as ``valid.7.anything``."""
    sent = " ".join(headers.get(name, "") for name in ("authorization", "cookie", "x-example-token", "x-example-login"))
    return int(found[1]) if (found := re.search(r"\bvalid\.(\d+)\.", sent)) else None


def work(headers) -> str:
    worker = _current.get()
    worker.runs.append(None)
    if "x-hold" in headers:
        assert worker.released.wait(60)
    return "done"


async def work_async(headers) -> str:
    worker = _current.get()
    worker.runs.append(None)
    if "x-hold" in headers:
        await soon(worker.released.is_set)
    return "done"


# FastAPI and Flask


def fastapi_app(worker: Worker) -> fastapi.FastAPI:
    def required(request: fastapi.Request) -> int:
        if (found := user_id(request.headers)) is None:
            raise fastapi.HTTPException(401)
        return found

    def in_thread(request: fastapi.Request) -> None:
        set_customer(request, required(request))

    async def in_loop(request: fastapi.Request) -> None:
        set_customer(request, required(request))

    async def awaited(request: fastapi.Request) -> None:
        await set_customer_async(request, required(request))

    async def handler(request: fastapi.Request) -> str:
        return await work_async(request.headers)

    authenticate = {"named": in_thread, "named-in-loop": in_loop, "named-async": awaited}[worker.naming]
    app = fastapi.FastAPI()
    app.add_middleware(FairQueueMiddleware, provider=worker.provider)
    app.add_api_route("/work", handler, methods=["GET", "POST"], dependencies=[fastapi.Depends(authenticate)])
    limited = [fastapi.Depends(fastapi_policy(**VIEW_QUOTA)), fastapi.Depends(authenticate)]
    app.add_api_route("/view", handler, methods=["GET", "POST"], dependencies=limited)
    app.add_api_route("/public", handler)
    return app


def flask_app(worker: Worker) -> flask.Flask:
    app = flask.Flask("example")
    queue = FairQueue(app, provider=worker.provider)

    @app.before_request
    def authenticate():
        if flask.request.path != "/public":
            set_customer(flask.request, user_id(flask.request.headers) or flask.abort(401))

    @app.route("/work", methods=["GET", "POST"])
    @app.route("/public")
    def handler():
        return work(flask.request.headers)

    @app.route("/view", methods=["GET", "POST"])
    @queue.policy(**VIEW_QUOTA)
    def view():
        return work(flask.request.headers)

    return app


# Django, REST framework and django-ninja


class ChooseUrls(MiddlewareMixin):
    def __call__(self, request):
        request.urlconf = urls_of(_current.get().framework, hasattr(request, "scope"))
        return self.get_response(request)


class Backend(BaseBackend):
    def get_user(self, pk):
        return User(pk=pk)


def authenticate(request):
    """Return the user for the framework to store. Unless the user is to be "found", name the customer too."""
    if (found := user_id(request.headers)) is None:
        return None
    if _current.get().naming == "named":
        set_customer(request, found)
    return User(pk=found)


async def authenticate_async(request):
    if (found := user_id(request.headers)) is None:
        return None
    if _current.get().naming == "named":
        await set_customer_async(request, found)
    return User(pk=found)


class Authentication(BaseAuthentication):
    def authenticate(self, request):
        return (user, None) if (user := authenticate(request)) else None

    def authenticate_header(self, request):
        return "Bearer"


class Work(APIView):
    authentication_classes = (Authentication,)
    permission_classes = (IsAuthenticated,)

    def get(self, request):
        return HttpResponse(work(request.headers))

    post = get


@policy(**VIEW_QUOTA)
class LimitedWork(Work): ...


def session_view(request):
    return HttpResponse(work(request.headers)) if request.user.is_authenticated else HttpResponse(status=401)


async def session_view_async(request):
    is_authenticated = (await request.auser()).is_authenticated
    return HttpResponse(await work_async(request.headers)) if is_authenticated else HttpResponse(status=401)


def ninja_urls(is_async: bool):
    def operation(request):
        return work(request.headers)

    def limited(request):
        return work(request.headers)

    async def operation_async(request):
        return await work_async(request.headers)

    async def limited_async(request):
        return await work_async(request.headers)

    api = NinjaAPI(urls_namespace=f"customers-{is_async}", auth=authenticate_async if is_async else authenticate)
    api.api_operation(["GET", "POST"], "/work")(operation_async if is_async else operation)
    api.api_operation(["GET", "POST"], "/view")(policy(**VIEW_QUOTA)(limited_async if is_async else limited))
    return api.urls


@cache
def urls_of(framework: str, is_async: bool) -> tuple:
    public = path("public", lambda request: HttpResponse(work(request.headers)))
    if framework == "drf":
        return public, path("work", Work.as_view()), path("view", LimitedWork.as_view())
    if framework == "ninja":
        return public, path("", ninja_urls(is_async))
    return public, path("work", session_view_async if is_async else session_view)
