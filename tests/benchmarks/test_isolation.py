"""A flood beside a quiet customer, judged by the order in which the requests are served."""

import asyncio

from ezthrottle_provider import ASGIFairQueue
from testsupport.inbound.asgi_calls import Exchange, hello, turns

SLOTS = 2
FLOOD = 50


async def place_of_the_quiet(limit) -> int:
    """Return how many requests of a flood of fifty are served before that of a customer who comes after them."""
    served = []

    async def app(scope, receive, send):
        served.append(dict(scope["headers"])[b"x-api-key"])
        await turns()
        await hello(scope, receive, send)

    limited = limit(app)
    tasks = [Exchange(key=b"flood").start(limited) for _ in range(FLOOD)]
    await turns(3)
    tasks.append(Exchange(key=b"quiet").start(limited))
    await asyncio.gather(*tasks)
    assert len(served) == FLOOD + 1
    return served.index(b"quiet")


async def test_a_quiet_customer_passes_a_flood_that_waits():
    place = await place_of_the_quiet(
        lambda app: ASGIFairQueue(app, identify="header:x-api-key", trust_keys=True, max_concurrent=SLOTS)
    )
    assert place <= 2 * SLOTS


async def test_control_in_one_queue_it_is_served_last():
    def one_queue(app):
        slots = asyncio.Semaphore(SLOTS)

        async def limited(scope, receive, send):
            async with slots:
                await app(scope, receive, send)

        return limited

    assert FLOOD == await place_of_the_quiet(one_queue)
