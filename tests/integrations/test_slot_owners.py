"""Whatever fails, a request's slot comes back when the request ends, without the garbage collector."""

import asyncio
import gc
import io
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from wsgiref.util import FileWrapper, setup_testing_defaults

import flask
import pytest
from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import FileResponse, HttpResponse, StreamingHttpResponse
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from django_ezthrottle.conf import provider
from ezthrottle_provider import ASGIFairQueue, Provider, WSGIFairQueue
from flask_ezthrottle import FairQueue
from testsupport.frameworks.django_project import FAIR_QUEUE, serving
from testsupport.helpers import soon
from testsupport.inbound.asgi_calls import Exchange, turns

CHUNK = b"x" * 100_000
STEPS = [
    "nothing",
    "the view",
    "other middleware",  # raises, after the view
    "a replacement",  # other middleware sends its own response, and does not close ours
    "the worker's timeout",  # in other middleware
    "the start of the response",
    "the first chunk",
    "a later chunk",
    "sending a chunk",
    "the client",  # leaves during the body
    "closing the body",
]
failing = "nothing"
seen = []  # the slots in use, as each view has found them


class FaultError(Exception):
    pass


class Killed(BaseException):
    """Stands for the ``SystemExit`` of a worker's timeout, which would end the event loop of the test."""


def fail_at(step, error=FaultError):
    if failing == step:
        raise error


def after_the_view():
    """Return whether to replace the response."""
    fail_at("other middleware")
    fail_at("the worker's timeout", Killed)
    return failing == "a replacement"


def in_use(provider):
    return sum(pool.in_flight for pool in provider.snapshot().pools)


def in_the_view(provider):
    seen.append(in_use(provider))
    fail_at("the view")


def chunks():
    fail_at("the first chunk")
    yield CHUNK
    fail_at("a later chunk")
    yield CHUNK


async def async_chunks():
    for chunk in chunks():
        yield chunk


class File(io.RawIOBase):
    def __init__(self):
        self._chunks = chunks()

    def read(self, size=-1):
        return next(self._chunks, b"")

    def close(self):
        was_closed = self.closed
        super().close()
        if not was_closed:
            fail_at("closing the body")

    def __del__(self):
        """``IOBase`` would close it, and fail outside the test."""


class RequestBody(io.BytesIO):
    _rolled = False

    def __init__(self, **options):
        super().__init__()


BODIES = {"bytes": lambda: CHUNK, "a stream": chunks, "an async stream": async_chunks, "a file": File}


def call_wsgi(app):
    """Act as a server that keeps to PEP 3333."""
    environ = {"wsgi.file_wrapper": FileWrapper, "HTTP_X_API_KEY": "key"}
    setup_testing_defaults(environ)
    with suppress(FaultError, Killed):
        body = app(environ, lambda *arguments: fail_at("the start of the response"))
        try:
            for _ in body:
                fail_at("sending a chunk")
                if failing == "the client":
                    break
        finally:
            getattr(body, "close", list)()


async def call_asgi(app):
    exchange = Exchange("/", key=b"key")
    exchange.scope["asgi"]["spec_version"] = "2.3"

    async def send(message):
        is_start = message["type"] == "http.response.start"
        fail_at("the start of the response" if is_start else "sending a chunk")
        if failing == "the client" and message.get("more_body"):
            exchange.disconnect()
            await turns(100)

    # The task ends with the request, as in a server.
    await asyncio.gather(asyncio.ensure_future(app(exchange.scope, exchange.receive, send)), return_exceptions=True)
    exchange.disconnect()


class Outer:
    """Django middleware before ours. It keeps each response alive, as a reference cycle would."""

    sync_capable = async_capable = True
    kept = []  # noqa: RUF012 - for the whole test

    def __init__(self, get_response):
        self.get_response = get_response
        if iscoroutinefunction(get_response):
            markcoroutinefunction(self)

    def __call__(self, request):
        if iscoroutinefunction(self):
            return self.call_async(request)
        return self.after(self.get_response(request))

    async def call_async(self, request):
        return self.after(await self.get_response(request))

    def after(self, response):
        self.kept.append(response)
        return HttpResponse(status=304) if after_the_view() else response


class SyncOuter(Outer):
    async_capable = False


@contextmanager
def django_app(body, handler, outer):
    def view(request):
        in_the_view(provider())
        kind = {"bytes": HttpResponse, "a file": FileResponse}.get(body, StreamingHttpResponse)
        return kind(BODIES[body]())

    with serving(view, middleware=[f"{__name__}.{outer.__name__}", FAIR_QUEUE]):
        yield handler(), provider()


@contextmanager
def flask_app(body):
    app = flask.Flask(__name__)
    queue = FairQueue(app, trust_keys=True)

    @app.get("/")
    def view():
        in_the_view(queue.provider_of(app))
        return flask.send_file(File(), mimetype="text/plain") if body == "a file" else flask.Response(BODIES[body]())

    @app.after_request
    def outer(response):
        Outer.kept.append(response)
        return flask.Response(status=304) if after_the_view() else response

    yield app, queue.provider_of(app)


@contextmanager
def wsgi_app(body):
    def app(environ, start_response):
        in_the_view(queue.provider)
        start_response("200 OK", [])
        if after_the_view() or body == "bytes":
            return [CHUNK]
        return environ["wsgi.file_wrapper"](File()) if body == "a file" else chunks()

    queue = WSGIFairQueue(app, trust_keys=True)
    yield queue, queue.provider


@contextmanager
def starlette_app(body):
    own = Provider(trust_keys=True)

    async def view(request):
        in_the_view(own)
        return (Response if body == "bytes" else StreamingResponse)(BODIES[body]())

    async def outer(request, call_next):
        response = await call_next(request)
        return Response(status_code=304) if after_the_view() else response

    middleware = [Middleware(BaseHTTPMiddleware, dispatch=outer), Middleware(ASGIFairQueue, provider=own)]
    yield Starlette(routes=[Route("/", view)], middleware=middleware), own


SYNC_BODIES = ["bytes", "a stream", "a file"]
FRAMEWORKS = {
    "WSGI": (wsgi_app, SYNC_BODIES),
    "Flask": (flask_app, SYNC_BODIES),
    "Django": (lambda body: django_app(body, WSGIHandler, Outer), SYNC_BODIES),
    "Django on ASGI": (lambda body: django_app(body, ASGIHandler, Outer), BODIES),
    "Django on ASGI with sync middleware": (lambda body: django_app(body, ASGIHandler, SyncOuter), BODIES),
    "Starlette on ASGI": (starlette_app, ["bytes", "a stream", "an async stream"]),
}


@pytest.fixture
def without_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.filterwarnings("ignore:StreamingHttpResponse must consume")
@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize(
    ("framework", "body"), [(name, body) for name, (_, all_) in FRAMEWORKS.items() for body in all_]
)
async def test_no_slot_is_held_after_a_failure(framework, body, step, monkeypatch, caplog):
    monkeypatch.setitem(globals(), "failing", step)
    monkeypatch.setitem(globals(), "seen", [])
    monkeypatch.setattr(Outer, "kept", [])
    # After a failure, Django leaves the file with the request's body open, which would warn in a later test.
    monkeypatch.setattr("django.core.handlers.asgi.tempfile", SimpleNamespace(SpooledTemporaryFile=RequestBody))
    create, _ = FRAMEWORKS[framework]
    with create(body) as (app, own):
        if "ASGI" in framework:
            await call_asgi(app)
            await soon(lambda: not in_use(own))
        else:
            await asyncio.to_thread(call_wsgi, app)
        assert (1, 0) == (seen[0], in_use(own))
    assert "W059" not in caplog.text


def test_the_garbage_collector_is_the_last_resort_and_warns(caplog):
    with wsgi_app("a stream") as (app, own):
        environ = {}
        setup_testing_defaults(environ)
        body = app(environ, lambda *arguments: None)
        assert 1 == in_use(own)
        del body
        assert (0, True) == (in_use(own), "W059" in caplog.text)


@pytest.mark.slow
def test_a_test_client_that_reads_no_body_causes_no_warning(caplog):
    with flask_app("a stream") as (app, own):
        assert 200 == app.test_client().get("/").status_code
        gc.collect()
        own.runtime.transfers.release_deferred()
        assert (0, False) == (in_use(own), "W059" in caplog.text)
