"""A dry run and a partial rollout predict what enforcement does."""

import random
from types import SimpleNamespace

import httpx
import pytest
from werkzeug.test import Client

from ezthrottle_provider import ASGIFairQueue, Customer, Provider, WSGIFairQueue, set_customer, take_quota
from ezthrottle_provider.instrumentation import Refused
from ezthrottle_provider.testing import FakeClock, RecordingHook
from testsupport.marks import extended_except

pytestmark = pytest.mark.unit

TIERS = {"default": {"quota": ["4/minute", "25/hour", "12 exports/10 minutes"]}, "unverified": {"quota": "3/minute"}}


def rejected_requests(strategy, through, *, enforce):
    """Send seeded traffic. Return the numbers of the requests that were reported, and of those that got a 429."""

    def app(environ, start_response):
        if through == "set_customer" and "HTTP_X_API_KEY" in environ:
            set_customer(environ, environ["HTTP_X_API_KEY"])
        if environ["PATH_INFO"] == "/export":
            take_quota(environ, {"exports": int(environ["QUERY_STRING"])})
        start_response("200 OK", [])
        return [b""]

    clock, seen, rng = FakeClock(), RecordingHook(), random.Random(strategy)
    options = {"resolve": Customer} if through == "resolve" else {}
    tiers = {name: {**tier, "strategy": strategy} for name, tier in TIERS.items()}
    provider = Provider(clock=clock, enforce=enforce, tiers=tiers, **options)
    provider.hooks.add(seen)
    client, reported, rejected = Client(WSGIFairQueue(app, provider=provider)), [], []
    for number in range(120):
        clock.advance(rng.expovariate(1 / 5))
        key, url = rng.choice(["ada", "ada", "bob", None]), rng.choice(["/items", f"/export?{rng.randint(1, 5)}"])
        if client.get(url, headers={"x-api-key": key} if key else {}, buffered=True).status_code == 429:
            rejected.append(number)
        reported += [number] * len(seen.of(Refused))
        seen.events.clear()
    provider.close()
    return reported, rejected


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["fixed-window", "moving-window"])
@pytest.mark.parametrize("through", extended_except(["resolve", "set_customer"], "set_customer"))
def test_a_dry_run_reports_exactly_the_rejections_of_enforcement(through, strategy):
    reported, rejected = rejected_requests(strategy, through, enforce=True)
    assert 12 < len(rejected) < 108
    assert rejected == reported
    assert (rejected, []) == rejected_requests(strategy, through, enforce=False)


@pytest.mark.slow
@pytest.mark.parametrize("through", extended_except(["trust_keys", "set_customer", "user"], "set_customer"))
async def test_rollout_percentage_selects_the_same_customers_after_a_restart(through):
    async def app(scope, receive, send):
        if through == "set_customer":
            set_customer(scope, scope["path"][1:])
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body"})

    async def start():
        options = {"trust_keys": {"trust_keys": True}, "user": {"identify": "user"}}.get(through, {})
        queue = ASGIFairQueue(app, enforce="20%", tiers={"default": {"quota": "1/hour"}}, **options)

        async def authenticated(scope, receive, send):
            if through == "user":
                scope["user"] = SimpleNamespace(is_authenticated=True, pk=scope["path"][1:])
            await queue(scope, receive, send)

        async with httpx.AsyncClient(transport=httpx.ASGITransport(authenticated), base_url="http://api") as client:
            responses = [(n, await client.get(f"/{n}", headers={"x-api-key": f"key-{n}"})) for n in [*range(80)] * 2]
        queue.provider.close()
        return {n for n, response in responses if response.status_code == 429}

    picked = await start()
    assert 6 <= len(picked) <= 28
    assert picked == await start()
