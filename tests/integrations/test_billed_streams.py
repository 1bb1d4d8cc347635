"""What a stream or a WebSocket reports is billed as it flows, and a plan limits how many are open."""

import asyncio
from contextlib import ExitStack, closing, suppress

import flask
import pytest
from fastapi import FastAPI, Request, WebSocket
from fastapi.responses import StreamingResponse
from starlette.testclient import TestClient
from starlette.websockets import WebSocketDisconnect

from ezthrottle_provider import Customer, Provider, set_cost, set_customer, set_customer_async, take_quota
from ezthrottle_provider.errors import QuotaExceededError
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware
from tests.ledger.histories import options
from testsupport.helpers import until

__all__ = ["options"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_sync")]

KEY = {"x-api-key": "key"}


@pytest.fixture
def start(options):
    def start(**tier):
        return stack.enter_context(
            closing(Provider(tiers={"default": {"quota": "300 tokens/year", **tier}}, **options))
        )

    with ExitStack() as stack:
        yield start


def billed(provider):
    return [(row.customer, row.requests, row.tokens) for row in provider.report()]


def stream_in_fastapi(provider, chunks, method):
    app = FastAPI()
    app.middleware("http")(lambda request, call_next: call_next(request))
    app.add_middleware(FairQueueMiddleware, provider=provider)

    @app.api_route("/", methods=[method])
    def view(request: Request):
        set_customer(request, "acme")
        return StreamingResponse(chunks(request))

    return TestClient(app).request(method, "/", headers=KEY).text


def stream_in_flask(provider, chunks, method):
    def view():
        set_customer(flask.request, "acme")
        return flask.Response(chunks(flask.request._get_current_object()))

    app = flask.Flask(__name__)
    FairQueue(app, provider=provider)
    app.add_url_rule("/", view_func=view, methods=[method])
    return app.test_client().open("/", method=method, headers=KEY, buffered=True).text


STREAMS = [stream_in_fastapi, stream_in_flask]


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("is_caught", [True, False])
@pytest.mark.parametrize("stream", STREAMS)
def test_a_stream_that_reaches_its_cap_is_billed_what_it_was_granted(start, stream, is_caught, method):
    def chunks(request):
        yield ""
        with suppress(*[QuotaExceededError] * is_caught):
            for _ in range(5):
                take_quota(request, {"tokens": 100})
                granted.append(100)
                yield "x"

    granted = []
    provider = start()
    with suppress(*[Exception] * (not is_caught)):
        stream(provider, chunks, method)
    assert (300, [("id:acme", 1, 300)]) == (sum(granted), billed(provider))


@pytest.mark.parametrize("stream", STREAMS)
def test_the_cost_of_an_open_stream_and_of_work_after_it_reaches_other_processes(start, stream):
    def chunks(request):
        requests.append(request)
        for tokens in (10, 25):
            yield "x"
            set_cost(request, {"tokens": tokens})
            until(lambda tokens=tokens: [("id:acme", 1, tokens)] == billed(other), within_s=5)

    requests = []
    provider, other = start(), start()
    assert "xx" == stream(provider, chunks, "POST")
    set_cost(requests[0], {"tokens": 40})
    until(lambda: [("id:acme", 1, 40)] == billed(other), within_s=5)
    assert [40] == [quota.used for quota in other.usage("acme")]


def test_the_cost_after_a_plain_response_is_billed_unless_its_status_is_free(start):
    provider = start(free_statuses=[204])
    app = FastAPI()
    app.add_middleware(FairQueueMiddleware, provider=provider)
    requests = []

    async def view(request: Request):
        await set_customer_async(request, "acme")
        requests.append(request)

    app.get("/billed")(view)
    app.get("/free", status_code=204)(view)
    for path in ("/billed", "/free"):
        TestClient(app).get(path, headers=KEY)
        set_cost(requests[-1], {"tokens": 7})
    assert [("id:acme", 1, 7)] == billed(provider)


def chat_app(provider, spend, *, customer="acme", names_late=False):
    app = FastAPI()
    app.add_middleware(FairQueueMiddleware, provider=provider)

    @app.websocket("/")
    async def chat(socket: WebSocket):
        if not names_late:
            await set_customer_async(socket, customer)
        await socket.accept()
        await set_customer_async(socket, customer)
        await socket.send_text("hello")
        messages = 0
        async for _ in socket.iter_text():
            messages += 1
            await asyncio.to_thread(spend, socket, messages)
            await socket.send_text("answer")

    return TestClient(app)


def chat_until_closed(client):
    answers = 0
    with client.websocket_connect("/", headers=KEY) as socket:
        while (message := socket.receive())["type"] == "websocket.send" and answers < 9:
            answers += message["text"] == "answer"
            socket.send_text("go on")
    return answers, message.get("code"), message.get("reason", "").partition(" in ")[0]


@pytest.mark.parametrize("names_late", [False, True])
@pytest.mark.parametrize(
    "spend",
    [
        lambda socket, messages: take_quota(socket, {"tokens": 100}),
        lambda socket, messages: set_cost(socket, {"tokens": 100 * messages}),
    ],
    ids=["take_quota", "set_cost"],
)
def test_a_websocket_over_its_quota_is_closed_with_a_code_and_a_reason(start, spend, names_late):
    provider = start()
    assert (3, 1008, "quota: try again") == chat_until_closed(chat_app(provider, spend, names_late=names_late))
    assert [("id:acme", 1, 300)] == billed(provider)


@pytest.mark.parametrize("options", ["Redis"], indirect=True)
@pytest.mark.parametrize(("tier", "own"), [(2, None), (1, 2), (9, 2)])
def test_a_plan_limits_the_open_streams_of_all_workers(start, tier, own):
    customer = Customer("acme", max_streams=own)
    clients = [chat_app(start(max_streams=tier), None, customer=customer) for _ in range(3)]

    def is_accepted(client, stack):
        with suppress(WebSocketDisconnect):
            return stack.enter_context(client.websocket_connect("/", headers=KEY)).receive_text() == "hello"
        return False

    with ExitStack() as first, ExitStack() as others:
        assert is_accepted(clients[0], first)
        assert [True, False, False, False] == [is_accepted(clients[number], others) for number in (1, 2, 1, 0)]
        first.close()
        until(lambda: is_accepted(clients[2], others), within_s=5)
        assert not is_accepted(clients[0], others)
