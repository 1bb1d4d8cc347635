"""An error while the pacer looks at one request fails that request, wherever the request stands in the line."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from ezthrottle_provider.config.outbound import load_outbound
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.limiter.pacer import Pacer
from ezthrottle_provider.outbound.limiter.waiting_line import PacerWaiter
from ezthrottle_provider.outbound.rules.ratelimit.cooldowns import Scopes
from ezthrottle_provider.outbound.rules.ratelimit.scopes import FORMER_RULE, scopes_of
from ezthrottle_provider.outbound.rules.settings import Settings

ORIGIN = "https://api.example.com"
SCOPES = scopes_of(Job(url=f"{ORIGIN}/orders/1"), FORMER_RULE)
PATIENT_S = 30.0


class Line:
    """The requests that wait for one API key of a pacer."""

    def __init__(self, **limits: Any) -> None:
        config = load_outbound(destinations={"api.example.com": {"rps": 1_000, **limits}})
        self.pacer = Pacer(Settings(config))
        self.key = self.pacer.key(ORIGIN, "key")
        self.requests: list[asyncio.Task[object]] = []

    async def join(self, scopes: Callable[[], Scopes] = lambda: SCOPES, **request: Any) -> asyncio.Task[object]:
        """Queue a request. Its task ends when the request may start, or has failed."""
        waiter = PacerWaiter(scopes=scopes, **request)
        self.requests.append(asyncio.create_task(self.pacer.acquire_async(self.key, waiter, None)))
        await asyncio.sleep(0)
        return self.requests[-1]


@pytest.fixture
async def lines() -> AsyncIterator[Callable[..., Line]]:
    made: list[Line] = []

    def make(**limits: Any) -> Line:
        made.append(Line(**limits))
        return made[-1]

    yield make
    for line in made:
        for request in line.requests:
            request.cancel()
        await asyncio.gather(*line.requests, return_exceptions=True)
        line.pacer.close()


def broken_scopes() -> Scopes:
    raise ZeroDivisionError


class BrokenCost(dict[str, float]):
    """Passes the checks of a request that arrives, and fails once ``is_broken`` is set."""

    is_broken = False

    def get(self, *args: Any) -> Any:
        if self.is_broken:
            raise ZeroDivisionError
        return super().get(*args)


async def assert_only_the_second_fails(first: asyncio.Task[object], second: asyncio.Task[object]) -> None:
    ended, _ = await asyncio.wait([first, second], timeout=PATIENT_S, return_when=asyncio.FIRST_COMPLETED)
    assert {second} == ended
    assert isinstance(second.exception(), ZeroDivisionError)


async def test_a_request_whose_cost_cannot_be_reserved_fails_alone(lines: Callable[..., Line]) -> None:
    line = lines(budget=["10 x/hour"])
    await (await line.join(cost={"x": 10}))
    first = await line.join(cost={"x": 9})
    cost = BrokenCost(x=8)
    second = await line.join(cost=cost)
    cost.is_broken = True
    await assert_only_the_second_fails(first, second)


async def test_a_cheap_request_that_fails_while_it_overtakes_fails_alone(lines: Callable[..., Line]) -> None:
    line = lines(budget=["10 x/hour"])
    await (await line.join(cost={"x": 5}))
    # The pacer needs the scopes of a request only if some scope is cooling down.
    line.key.cooldowns.merge(time.monotonic(), {"r:another": time.monotonic() + 3_600})
    first = await line.join(cost={"x": 9})
    second = await line.join(broken_scopes, cost={"x": 1})
    await assert_only_the_second_fails(first, second)


async def test_a_request_that_fails_as_a_candidate_for_the_probe_fails_alone(lines: Callable[..., Line]) -> None:
    line = lines()
    line.key.cooldowns.record_rate_limited(time.monotonic(), SCOPES, "", took_s=0.0, retry_after_s=600, backoff_s=1)
    first = await line.join()
    second = await line.join(broken_scopes)
    await assert_only_the_second_fails(first, second)


async def test_the_error_of_a_request_that_has_stalled_fails_no_waiter(lines: Callable[..., Line]) -> None:
    line = lines(max_concurrent=1)
    was_asked = asyncio.Event()
    loop = asyncio.get_running_loop()

    def scopes() -> Scopes:
        loop.call_soon_threadsafe(was_asked.set)
        return broken_scopes()

    await (await line.join(scopes))
    waiting = await line.join()
    await asyncio.wait_for(was_asked.wait(), PATIENT_S)
    line.pacer.release(line.key)
    await asyncio.wait_for(waiting, PATIENT_S)
