"""A FastAPI app that names its accounts, under a flood of invented keys, and with a rollout; in virtual time."""

import asyncio
import itertools
import random
from collections import Counter

import pytest
from fastapi import FastAPI, HTTPException, Request

from ezthrottle_provider import ASGIFairQueue, Provider, set_customer
from starlette_ezthrottle import FairQueueMiddleware
from testsupport.virtual_time import VirtualLoop

WORK_S = 0.1
RUN_S = 45


def turns(addresses, *, invents=True):
    """Return (second, who) of each turn while a customer, a visitor and a caller with wrong keys all flood."""
    loop = VirtualLoop()
    app = FastAPI()
    found = []
    app.add_middleware(FairQueueMiddleware, provider=Provider(max_concurrent=4, clock=loop.time))

    @app.get("/")
    async def read(request: Request):
        key = request.headers.get("x-api-key")
        who = {None: "visitor", "good": "customer"}.get(key, "rejected")
        found.append((loop.time(), who))
        await asyncio.sleep(WORK_S)
        if who == "rejected":
            raise HTTPException(401)
        if who == "customer":
            set_customer(request, "anna")

    async def flood(address, keys):
        async def receive():
            return await loop.create_future()

        async def send(message):
            pass

        while loop.time() < RUN_S:
            headers = [(b"x-api-key", key.encode()) for key in itertools.islice(keys, 1)]
            scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": headers}
            await app({**scope, "client": (address, 1)}, receive, send)
            await asyncio.sleep(0.01)

    async def run():
        wrong = map(str, itertools.count()) if invents else itertools.repeat("wrong")
        floods = [flood("192.0.2.1", itertools.repeat("good")) for _ in range(8)]
        floods += [flood("192.0.2.2", iter(())) for _ in range(8)]
        floods += [flood(f"10.0.{n % addresses // 250}.{n % addresses % 250}", wrong) for n in range(max(8, addresses))]
        await asyncio.gather(*floods)

    loop.run_until_complete(run())
    loop.close()
    return found


def share(found, who, begin=0, end=RUN_S):
    counts = Counter(one for at, one in found if begin <= at < end)
    return counts[who] / counts.total()


@pytest.fixture(autouse=True)
def _own_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))


@pytest.mark.extended
def test_an_address_gains_nothing_by_inventing_keys():
    invented = turns(1)
    one = turns(1, invents=False)
    assert share(invented, "rejected") <= 1.02 * share(one, "rejected")
    for at in range(RUN_S - 10):
        assert share(invented, "rejected", at, at + 10) <= 1.1 * share(one, "rejected", at, at + 10)


@pytest.mark.extended
def test_many_addresses_with_rejected_keys_get_a_fifth_of_the_slots():
    found = turns(300)
    assert share(found, "rejected", 15) <= 0.21
    assert share(found, "customer", 15) >= 0.79


def times_of(enforce):
    """Return each request's latency and status, while 200 customers send now and then, and one in bursts."""
    loop = VirtualLoop()
    found = {}
    draws = random.Random(3)

    async def app(scope, receive, send):
        set_customer(scope, dict(scope["headers"])[b"x-api-key"].decode())
        await asyncio.sleep(WORK_S)
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body"})

    served = app if enforce is None else ASGIFairQueue(app, max_concurrent=4, enforce=enforce, clock=loop.time)

    async def send_request(number, at, customer):
        async def send(message):
            if "status" in message:
                found[number] = round(loop.time() - at, 2), message["status"]

        await asyncio.sleep(at)
        scope = {"type": "http", "method": "GET", "path": "/", "headers": [(b"x-api-key", b"%d" % customer)]}
        await served({**scope, "client": (f"10.0.0.{customer}", 1)}, loop.create_future, send)

    async def run():
        plan = [(second + draws.random(), customer) for second in range(4) for customer in range(200)]
        plan += [(second + 2, 201) for second in range(2) for _ in range(50)]
        await asyncio.gather(*(send_request(number, *one) for number, one in enumerate(plan)))

    loop.run_until_complete(run())
    loop.close()
    return found


@pytest.mark.slow
def test_five_percent_rollout_does_not_delay_customers_within_their_share():
    bare = times_of(None)
    assert bare == times_of("5%")
    with_the_flood = times_of(["5%", "id:201"])
    assert {number for number in bare if with_the_flood[number] != bare[number]} <= set(range(800, 900))
    assert with_the_flood != bare
