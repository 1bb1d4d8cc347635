"""The semaphore at which Django requests without a slot wait for the app's middleware."""

import asyncio

import pytest

from django_ezthrottle.forecasts import Forecast
from django_ezthrottle.turnstile import Turnstile
from testsupport.virtual_time import VirtualLoop


async def waiting_at(turnstile, *visitors):
    tasks = [asyncio.create_task(turnstile.enter_async(visitor)) for visitor in visitors]
    await asyncio.sleep(0)
    return tasks


async def test_visitors_enter_in_their_order_as_others_leave():
    turnstile = Turnstile(1, timeout_s=600)
    turnstile.enter("first")
    second, third = await waiting_at(turnstile, "second", "third")

    turnstile.leave("first")
    turnstile.leave("first")
    await second
    assert not third.done()
    turnstile.leave("second")
    await third


@pytest.mark.parametrize("order", [("first", "second"), ("second", "first")])
async def test_a_cancelled_visitor_passes_its_turn_on(order):
    turnstile = Turnstile(1, timeout_s=600)
    turnstile.enter("first")
    second, third = await waiting_at(turnstile, "second", "third")

    second.cancel()
    for visitor in order:
        turnstile.leave(visitor)
    await third


async def test_a_visitor_that_times_out_goes_on_without_a_permit():
    turnstile = Turnstile(1, timeout_s=0)
    turnstile.enter("first")
    turnstile.enter("thread")
    await turnstile.enter_async("task")

    turnstile.leave("first")
    [next_one] = await waiting_at(turnstile, "next")
    assert next_one.done()


def test_a_burst_waits_only_a_tenth_of_a_second_for_scouts_that_are_in_slow_middleware():
    async def seconds_until_all_go_on():
        scouts = Forecast(used_at=0.0).scouts
        began_at = asyncio.get_running_loop().time()
        await asyncio.gather(*(scouts.enter_async(request) for request in range(8)))
        return asyncio.get_running_loop().time() - began_at

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert pytest.approx(0.1, abs=0.01) == runner.run(seconds_until_all_go_on())
