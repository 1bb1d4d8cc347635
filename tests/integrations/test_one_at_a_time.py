"""A client that sends each request after the last response is not rejected, whatever the app does after a response."""

import asyncio
import io
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import Context
from wsgiref.util import FileWrapper, setup_testing_defaults

import flask
import pytest
from django.core.handlers.wsgi import WSGIHandler
from django.http import StreamingHttpResponse
from fastapi import BackgroundTasks, Depends, FastAPI, Response
from fastapi.responses import StreamingResponse

from django_ezthrottle.conf import provider as django_provider
from ezthrottle_provider import Provider, WSGIFairQueue
from ezthrottle_provider.instrumentation import Refused
from ezthrottle_provider.testing import FakeClock
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware, policy
from testsupport.frameworks.django_project import serving
from testsupport.helpers import until
from testsupport.inbound.asgi_calls import Exchange
from testsupport.virtual_time import VirtualLoop

CLEANUP_S = 2.0
REQUESTS = 4
LIMITS = {
    "tier": {"tiers": {"default": {"max_concurrent": 1}}},
    "fixed": {"max_concurrent": 1},
    "route pool": {"pools": {"db": {"max_concurrent": 1}}, "routes": [{"path": "/*", "pool": "db"}]},
    "streams": {"max_streams": 1, "routes": [{"path": "/*", "hold": "first-byte"}]},
}
every_limit = pytest.mark.parametrize("limit", LIMITS)


# -- ASGI, in virtual time


class Client(Exchange):
    """It has its response with the last byte, which may come long before the last message."""

    def __init__(self, path):
        super().__init__(path, key=b"anna")
        self.has_response = asyncio.Event()

    async def send(self, message):
        await super().send(message)
        is_last = message["type"] == "http.response.body" and not message.get("more_body")
        if is_last or str(len(self.body)).encode() == self.headers.get(b"content-length"):
            self.has_response.set()


async def clean_up():
    await asyncio.sleep(CLEANUP_S)


async def session():
    yield
    await clean_up()


async def rows(*, then=None):
    yield b"row"
    if then is not None:
        await then()


def shop():
    app = FastAPI(dependencies=[Depends(session)])

    def add(path, respond, *dependencies):
        async def view(tasks: BackgroundTasks):
            return respond(tasks)

        app.get(path, dependencies=[Depends(one) for one in dependencies])(view)

    add("/small", lambda tasks: None)
    add("/large", lambda tasks: Response(b"x" * 100_000))
    add("/stream", lambda tasks: StreamingResponse(rows()))
    add("/sized", lambda tasks: StreamingResponse(rows(then=clean_up), headers={"content-length": "3"}))
    add("/task", lambda tasks: tasks.add_task(clean_up))
    add("/events", lambda tasks: StreamingResponse(rows()), policy(hold="first-byte"))
    return app


def rejections_of_one_client(path, **options):
    async def call(app):
        tasks = []
        for _ in range(REQUESTS):
            client = Client(path)
            tasks.append(client.start(app))
            await client.has_response.wait()
            await asyncio.sleep(0.001)
        await asyncio.gather(*tasks)

    events = []
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        provider = Provider(clock=runner.get_loop().time, trust_keys=True, **options)
        provider.hooks.add(events.append)
        app = shop()
        app.add_middleware(FairQueueMiddleware, provider=provider)
        with closing(provider):
            runner.run(call(app))
            assert {} == provider.runtime.gate.scheduler.cleanups.answered
    return [event.reason for event in events if isinstance(event, Refused)]


@every_limit
@pytest.mark.parametrize("max_wait", [0, CLEANUP_S / 2])
@pytest.mark.parametrize("path", ["/small", "/large", "/stream", "/sized", "/task"])
def test_asgi_client_is_not_rejected(path, max_wait, limit):
    assert [] == rejections_of_one_client(path, max_wait=max_wait, **LIMITS[limit])


def test_a_stream_that_its_route_declares_counts_only_until_its_end():
    assert [] == rejections_of_one_client("/events", max_streams=1)


def test_a_dry_run_reports_no_rejection_either():
    assert [] == rejections_of_one_client("/small", max_wait=0, enforce=False, **LIMITS["tier"])


# -- WSGI


def start(app):
    """Return the status and the body of a response, which is neither read nor closed yet."""
    environ = {"PATH_INFO": "/", "HTTP_X_API_KEY": "anna", "wsgi.file_wrapper": FileWrapper}
    setup_testing_defaults(environ)
    statuses = []
    body = Context().run(app, environ, lambda status, *details: statuses.append(int(status[:3])))
    return statuses[0], body


def status_of_next_request(app, provider):
    """Send a request while the last has passed its whole body to the server, and is not closed yet."""
    _, body = start(app)
    next(iter(body))
    with ThreadPoolExecutor() as threads:
        successor = threads.submit(start, app)
        until(lambda: successor.done() or any(pool.waiting for pool in provider.snapshot().pools))
        body.close()
    status, body = successor.result()
    getattr(body, "close", lambda: None)()
    assert {} == provider.runtime.gate.scheduler.cleanups.answered
    return status


def options_of(limit):
    return {"clock": FakeClock(), "trust_keys": True, "max_wait": 0, **LIMITS[limit]}


@every_limit
def test_client_of_a_bare_wsgi_app_is_not_rejected(limit):
    def app(environ, start_response):
        start_response("200 OK", [])
        return [b"row"]

    queue = WSGIFairQueue(app, **options_of(limit))
    assert 200 == status_of_next_request(queue, queue.provider)


def flask_site(respond, limit):
    app = flask.Flask(__name__)
    app.get("/")(respond)
    return app, FairQueue(app, **options_of(limit)).provider_of(app)


@every_limit
def test_client_of_flask_is_not_rejected(limit):
    assert 200 == status_of_next_request(*flask_site(lambda: "row", limit))


@pytest.mark.parametrize(
    "respond", [lambda: "x" * 100_000, lambda: flask.send_file(io.BytesIO(b"row"), "text/csv")], ids=["large", "file"]
)
def test_client_of_a_download_is_not_rejected(respond):
    assert 200 == status_of_next_request(*flask_site(respond, "tier"))


@every_limit
def test_control_a_request_in_the_middle_of_a_response_is_rejected(limit):
    assert 429 == status_of_next_request(*flask_site(lambda: iter(["row", "row"]), limit))


def test_a_request_waits_for_a_generator_that_cleans_up_for_long_after_its_last_byte():
    def rows():
        yield "row"
        if not successors:
            successors.append(threads.submit(start, app))
            until(lambda: provider.snapshot().pools[0].waiting)
            provider.runtime.gate.clock.advance(CLEANUP_S)
            provider.runtime.gate.poll()
            provider.runtime.gate.poll()

    successors = []
    app, provider = flask_site(lambda: (rows(), {"content-length": "3"}), "tier")
    with ThreadPoolExecutor() as threads, closing(start(app)[1]) as body:
        assert [b"row"] == list(body)
    status, body = successors[0].result()
    body.close()
    assert 200 == status


def test_a_response_that_a_test_keeps_open_makes_its_next_request_a_rejection():
    app, _ = flask_site(lambda: "row", "tier")
    client = app.test_client()
    with client.get("/", headers={"x-api-key": "anna"}):
        assert 429 == client.get("/", headers={"x-api-key": "anna"}).status_code


def test_a_download_counts_as_a_stream_while_it_is_sent():
    assert 429 == status_of_next_request(*flask_site(lambda: "x" * 100_000, "streams"))


@every_limit
def test_client_of_a_django_stream_with_a_length_is_not_rejected(limit):
    def view(request):
        return StreamingHttpResponse([b"row"], headers={"content-length": "3"})

    with serving(view, **{"max_concurrent": 8, **options_of(limit)}):
        assert 200 == status_of_next_request(WSGIHandler(), django_provider())
