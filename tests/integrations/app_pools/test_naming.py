"""Authentication needs a connection, so the app names a customer only after that has been taken."""

import asyncio

import pytest

from ezthrottle_provider import ASGIFairQueue, Customer, FairSemaphore, set_customer
from ezthrottle_provider.testing import FakeClock
from testsupport.helpers import soon
from testsupport.inbound.asgi_calls import Exchange, hello


@pytest.mark.parametrize(("named", "expected"), [("ben", "id:ben"), (Customer(7), "id:7"), (None, "ip:"), ("", "ip:")])
async def test_the_first_wave_of_a_new_key_is_shown_under_its_customer(named, expected, state_dir):
    pool = FairSemaphore(8)
    release = asyncio.Event()

    async def export(scope, receive, send):
        async with pool:
            set_customer(scope, named)
            await release.wait()
        await hello(scope, receive, send)

    clock = FakeClock()
    app = ASGIFairQueue(export, clock=clock)
    requests = [Exchange("/export", key=b"new key").start(app) for _ in range(7)]
    try:
        await soon(lambda: any(one.waiting for one in app.provider.runtime.app_pools.snapshots()))
        assert [] == app.provider.runtime.occupations(clock())
        clock.advance(3.0)

        # The request that waits has not been authenticated, but has the same key.
        [holder] = app.provider.runtime.app_pools.snapshots()[0].holders
        assert (True, 6, 1) == (holder.customer.startswith(expected), holder.held, holder.waiting)
        [headline] = app.provider.runtime.occupations(clock())
        assert (holder.customer, "GET /export", 6, 3.0) == headline[:4]
    finally:
        release.set()
        await asyncio.gather(*requests)
