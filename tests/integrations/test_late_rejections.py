"""Rejections after the grant of a slot: each request counts once, and streams of FastAPI's ``policy`` are limited."""

import asyncio
from collections import Counter
from contextlib import suppress
from uuid import uuid4

import flask
import pytest
from fastapi import Depends, FastAPI, Request, Response
from fastapi.responses import StreamingResponse

from ezthrottle_provider import Provider, set_customer, take_quota
from ezthrottle_provider.errors import QuotaExceededError
from ezthrottle_provider.instrumentation import Finished, Granted
from ezthrottle_provider.metrics import MetricsApp
from ezthrottle_provider.monitor.sampler import customer_state
from ezthrottle_provider.testing import FakeClock
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware, policy
from testsupport.inbound.asgi_calls import Exchange, Latch, turns


class Observed:
    """A provider, and all that counts its requests."""

    def __init__(self, quota="1000/day", **options):
        # The metrics of all providers in a namespace are summed.
        options["namespace"] = uuid4().hex
        self.provider = Provider(tiers={"default": {"quota": quota}}, clock=FakeClock(), **options)
        self.metrics = MetricsApp(self.provider)
        self.events = Counter()
        self.provider.hooks.add(lambda event: self.events.update([type(event)]))

    async def assert_counts(self, *, served, refused):
        text = (await Exchange("/metrics").through(self.metrics)).body.decode()
        counts = Counter()
        for line in text.splitlines():
            if line.startswith("ezthrottle_inbound_requests_total"):
                counts[line.split('outcome="')[1].split('"')[0]] += float(line.split()[-1])
        assert Counter(served=served, refused=refused) == counts
        assert self.events[Granted] == self.events[Finished]

        scheduler = self.provider.runtime.gate.scheduler
        monitor = self.provider.runtime.monitor
        assert served == scheduler.pools["default"].ended
        assert served == sum(customer_state(pool, flow, 0.0).requests for pool, flow in scheduler.customers())
        assert refused == monitor.rejected_by_reason().total()
        _, errors_of_the_app = monitor.counts.take()
        assert not errors_of_the_app
        assert not self.provider.runtime.gate.outcomes.pending


def names(request):
    set_customer(request, "anna")


def takes(request):
    names(request)
    take_quota(request, {"pages": 1})


def takes_again(request):
    try:
        takes(request)
    except QuotaExceededError:
        takes(request)


def does_without(request):
    with suppress(QuotaExceededError):
        takes(request)


async def ask_fastapi(provider, handle):
    app = FastAPI()
    app.add_middleware(FairQueueMiddleware, provider=provider)

    @app.get("/x")
    async def view(request: Request):
        handle(request)

    return [(await Exchange(key=b"key").through(app)).status for _ in range(5)]


async def ask_flask(provider, handle):
    app = flask.Flask(__name__)
    FairQueue(app, provider=provider)
    app.get("/x")(lambda: handle(flask.request) or "")
    return [app.test_client().get("/x", headers={"x-api-key": "key"}, buffered=True).status_code for _ in range(5)]


@pytest.mark.parametrize("ask", [ask_fastapi, ask_flask])
@pytest.mark.parametrize("hold", ["body", "first-byte", "none"])
@pytest.mark.parametrize(
    ("handle", "quota", "served"),
    [(names, "2/day", 2), (takes, "2 pages/day", 2), (takes_again, "2 pages/day", 2), (does_without, "2 pages/day", 5)],
)
async def test_request_is_counted_once_and_as_its_client_saw_it(ask, hold, handle, quota, served):
    observed = Observed(quota, routes=[{"path": "/x", "hold": hold}])
    assert [200] * served + [429] * (5 - served) == await ask(observed.provider, handle)
    await observed.assert_counts(served=served, refused=5 - served)


async def test_request_whose_quota_ran_out_while_it_waited_is_counted_once():
    observed = Observed("2/day", trust_keys=True, max_concurrent=1)
    latch = Latch()
    app = FairQueueMiddleware(latch, provider=observed.provider)
    requests = [Exchange(key=b"key").start(app) for _ in range(5)]
    await turns()
    latch.open()
    await asyncio.gather(*requests)
    await observed.assert_counts(served=2, refused=3)


async def open_streams(provider, keys):
    """Open a stream for each key, then end them all and return their statuses."""
    app = FastAPI(dependencies=[Depends(policy(hold="first-byte"))])
    may_end = asyncio.Event()
    runs = []

    @app.middleware("http")
    async def hide_errors(request, call_next):
        with suppress(Exception):
            return await call_next(request)
        return Response(status_code=500)

    async def lines():
        yield "tick"
        await may_end.wait()

    @app.get("/x", dependencies=[Depends(policy(hold="first-byte"))])
    async def events():
        runs.append(1)
        return StreamingResponse(lines())

    app.add_middleware(FairQueueMiddleware, provider=provider)
    requests = []
    for key in keys:
        requests.append(Exchange(key=key).start(app))
        await turns(30)
    may_end.set()

    exchanges = await asyncio.gather(*requests)
    statuses = [exchange.status for exchange in exchanges]
    assert all(b"retry-after" in exchange.headers for exchange in exchanges if exchange.status == 429)
    assert statuses.count(200) == len(runs)
    assert 0 == provider.runtime.streams.total()
    return statuses


@pytest.mark.parametrize(
    ("options", "third"),
    [({}, 429), ({"routes": [{"path": "/x", "hold": "first-byte"}]}, 429), ({"enforce": False}, 200)],
)
async def test_stream_of_a_policy_counts_once_for_max_streams(options, third):
    provider = Provider(trust_keys=True, max_streams=2, **options)
    assert [200, 200, third, 200] == await open_streams(provider, [b"a", b"a", b"a", b"b"])


async def test_rejected_stream_uses_no_quota_and_is_counted_once():
    observed = Observed("2/day", trust_keys=True, max_streams=1)
    assert [200, 429, 429] == await open_streams(observed.provider, [b"a"] * 3)
    assert [200] == await open_streams(observed.provider, [b"a"])
    await observed.assert_counts(served=2, refused=2)
