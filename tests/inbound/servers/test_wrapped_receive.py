"""A queued request is dropped when its client leaves, also if other middleware has wrapped ``receive``."""

import asyncio
from functools import partial

import pytest
from fastapi import FastAPI
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.requests import Request

from ezthrottle_provider.inbound.servers.connections import asgi_disconnect_check
from tests.inbound.attack.services import Service
from testsupport.inbound.asgi_calls import Exchange, Latch, turns

pytestmark = pytest.mark.unit


def closure(inner):
    async def logged(*arguments, **options):
        return await inner(*arguments, **options)

    return logged


def default_argument(inner):
    return lambda inner=inner: inner()


def keyword_default(inner):
    return lambda *, inner=inner: inner()


def with_request(inner):
    request = Request({"type": "http"}, inner)
    return lambda: request.receive()


def call(inner):
    return inner()


def generator(inner):
    async def messages():
        while True:
            yield await inner()

    return messages().__anext__


class Wrapper:
    def __init__(self, inner):
        self._inner = inner

    async def __call__(self):
        return await self._inner()


class SlottedWrapper:
    __slots__ = ("_inner", "unset")

    def __init__(self, inner):
        self._inner = inner

    async def receive(self):
        return await self._inner()


WRAPPERS = {
    "closure": closure,
    "default argument": default_argument,
    "keyword default": keyword_default,
    "closure over a request": with_request,
    "partial": lambda inner: partial(call, inner),
    "partial with a keyword": lambda inner: partial(call, inner=inner),
    "generator": generator,
    "callable object": Wrapper,
    "method": lambda inner: Wrapper(inner).__call__,
    "method of an object with slots": lambda inner: SlottedWrapper(inner).receive,
}


def all_wrappers(receive):
    for wrap in WRAPPERS.values():
        receive = wrap(receive)
    return receive


def with_transport():
    exchange = Exchange()
    return exchange.receive, exchange.disconnect


def with_queue():
    messages = asyncio.Queue()
    return messages.get, partial(messages.put_nowait, {"type": "http.disconnect"})


@pytest.mark.parametrize("server", [with_transport, with_queue])
@pytest.mark.parametrize("wrap", [*WRAPPERS.values(), all_wrappers], ids=[*WRAPPERS, "all"])
def test_disconnect_is_seen_through_a_wrapper(server, wrap):
    receive, disconnect = server()
    is_disconnected = asgi_disconnect_check(wrap(receive))

    assert not is_disconnected()
    disconnect()
    assert is_disconnected()


def test_connections_of_other_requests_are_not_taken_for_this_one():
    other = Exchange()
    other.disconnect()
    running = {"other": other.receive}
    messages = []

    async def replay():
        return messages.pop() if running else None

    assert asgi_disconnect_check(replay) is None


def test_wrapper_that_refers_to_itself_has_no_check():
    async def receive():
        return await receive()

    assert asgi_disconnect_check(receive) is None


def test_client_that_has_its_response_has_not_given_up():
    exchange = Exchange()
    is_disconnected = asgi_disconnect_check(closure(exchange.receive))
    exchange.response_started = True
    exchange.disconnect()
    assert not is_disconnected()


def test_request_that_middleware_passes_on_after_its_end_has_no_check():
    receive, end = with_queue()
    end()
    assert asgi_disconnect_check(closure(receive)) is None


def base_http_middleware(app):
    return BaseHTTPMiddleware(app, lambda request, call_next: call_next(request))


def body_limit(app):
    outer = FastAPI(max_body_size=1000)
    outer.mount("", app)
    return outer


@pytest.mark.parametrize("layers", [1, 5])
@pytest.mark.parametrize("middleware", [base_http_middleware, body_limit])
async def test_request_whose_client_has_left_does_not_run_behind_middleware(middleware, layers):
    latch = Latch()
    service = Service(latch)
    app = service.app
    for _ in range(layers):
        app = middleware(app)

    leaving, staying = Exchange("/left"), Exchange("/stays")
    tasks = [exchange.start(app) for exchange in (Exchange("/first"), leaving, staying)]
    await turns(50)
    assert (1, 2, 0, 0) == service.state
    leaving.disconnect()
    latch.open()
    await asyncio.gather(*tasks)
    assert ["/first", "/stays"] == [scope["path"] for scope in latch.inside]
