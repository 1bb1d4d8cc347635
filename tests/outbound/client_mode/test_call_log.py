"""A call says at DEBUG how long it has waited, for what, and why it is sent again."""

import asyncio
import logging
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import httpx
import pytest

from ezthrottle_provider import Throttle
from ezthrottle_provider.errors import TurnTimeoutError
from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.outbound.client_mode import adapters
from ezthrottle_provider.outbound.limiter.wait_causes import CauseClock, call_log
from testsupport.helpers import until
from testsupport.inbound.asgi_calls import turns

HOST = "api.example.com"
CALL = f"a call to https://{HOST}:443"


@pytest.fixture(autouse=True)
def _debug_log(caplog: pytest.LogCaptureFixture) -> None:
    adapters._pacers.clear()
    caplog.set_level(logging.DEBUG, call_log.name)


def lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    messages = [record.getMessage() for record in caplog.records if record.name == call_log.name]
    return [re.sub(r"\d+\.\d{3} s", "N s", message) for message in messages]


def limited(*, max_wait: float = 0.3, **limits: Any) -> Throttle:
    """At this rate, no call waits for it beside the other limits."""
    return Throttle(max_wait=max_wait, destinations={HOST: {"rps": 100_000, **limits}})


def try_turn(throttle: Throttle) -> None:
    with suppress(TurnTimeoutError), throttle.turn(HOST):
        pass


@pytest.mark.parametrize(
    ("limits", "cause"),
    [
        ({"rps": 0.001}, "the rate"),
        ({"budget": ["1 requests/hour"]}, "a budget"),
        ({"rps_total": 0.001}, "rps_total or budget_total"),
    ],
)
def test_a_call_that_gives_up_names_its_limit(limits: dict[str, Any], cause: str, caplog) -> None:
    try_turn(limited(max_wait=60, **limits))
    caplog.clear()  # under a total, even the first call waits for another thread

    try_turn(limited(**limits))
    assert [f"attempt 1 of {CALL} gave up after waiting N s for {cause}"] == lines(caplog)


def test_a_call_that_starts_at_once_logs_nothing(caplog) -> None:
    try_turn(limited(rps=0.001))

    assert [] == lines(caplog)


def test_a_short_wait_under_a_total_is_not_blamed_on_the_keys_rate(caplog) -> None:
    throttle = limited(max_wait=60, rps_total=50)
    # A call that comes late has no wait to log.
    until(lambda: len(lines(caplog)) >= 9, lambda: try_turn(throttle))

    assert f"attempt 1 of {CALL} waited N s for rps_total or budget_total" in lines(caplog)


def test_a_call_behind_an_open_one_waits_for_a_slot(caplog) -> None:
    throttle = limited(max_concurrent=1)
    with throttle.turn(HOST), ThreadPoolExecutor() as threads:
        threads.submit(try_turn, throttle).result()

    assert [f"attempt 1 of {CALL} gave up after waiting N s for a free slot"] == lines(caplog)


def test_a_call_after_a_429_waits_for_the_cooldown(caplog) -> None:
    throttle = limited()
    with throttle.turn(HOST) as turn:
        turn.report(429, {"Retry-After": "600"})
    try_turn(throttle)

    assert [f"attempt 1 of {CALL} gave up after waiting N s for a cooldown"] == lines(caplog)


def test_an_async_call_that_gets_its_turn_logs_its_wait(caplog, monkeypatch) -> None:
    monkeypatch.setattr("ezthrottle_provider.outbound.client_mode.turn._MIN_LOGGED_WAIT_S", 0.0)
    throttle = limited(max_wait=60, max_concurrent=1)

    async def call() -> None:
        async with throttle.turn(HOST):
            pass

    async def two_calls() -> None:
        async with throttle.turn(HOST):
            second = asyncio.create_task(call())
            await turns()
        await second

    asyncio.run(two_calls())
    assert [f"attempt 1 of {CALL} waited N s for a free slot"] == lines(caplog)


def test_retries_are_logged_without_secrets(caplog) -> None:
    results = iter([httpx.ReadError("hunter2"), httpx.Response(429, headers={"Retry-After": "0"})])

    def api(request: httpx.Request) -> httpx.Response:
        result = next(results, httpx.Response(200))
        if isinstance(result, Exception):
            raise result
        return result

    with httpx.Client(transport=EZThrottleTransport(httpx.MockTransport(api), rps=1_000, max_wait=60)) as client:
        client.get(f"https://me:hunter2@{HOST}/hunter2?key=hunter2", headers={"X-API-Key": "hunter2"})

    assert [
        f"attempt 1 of {CALL} ended with connection_lost; the next asks for its turn in N s",
        f"attempt 2 of {CALL} ended with 429; the next asks for its turn in N s",
    ] == [line for line in lines(caplog) if "ended" in line]
    assert "hunter2" not in "".join(lines(caplog))


def test_nothing_is_logged_above_debug(caplog) -> None:
    call_log.setLevel(logging.INFO)
    throttle = limited(rps=0.001)
    try_turn(throttle)
    try_turn(throttle)

    assert [] == lines(caplog)


def test_the_longest_causes_of_a_wait_are_named_and_not_the_last() -> None:
    clock = CauseClock()
    clock.switch(0.0, "a budget")
    clock.switch(100.0, "a free slot")
    at_arrival_s = clock.read(100.0)
    clock.switch(102.0, "a cooldown")
    clock.switch(107.0, "the rate")

    assert ["a cooldown", "a free slot"] == clock.main_causes(107.1, at_arrival_s)
