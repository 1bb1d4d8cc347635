"""Any call can take its turn in the public block."""

import asyncio
import subprocess
import sys
from email.message import Message
from typing import Any

import httpx
import pytest
import trio

from ezthrottle_provider import Throttle
from ezthrottle_provider.errors import HostRefusedError, OverBudgetError, TurnTimeoutError
from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.outbound.client_mode import adapters
from testsupport.helpers import until

HOST = "api.example.com"


@pytest.fixture(autouse=True)
def new_pacers() -> None:
    adapters._pacers.clear()


def limited(**limits: Any) -> Throttle:
    return Throttle(max_wait=0.3, destinations={HOST: {"rps": 1_000, **limits}})


def may_start(throttle: Throttle, url: str = HOST, **request: Any) -> bool:
    try:
        with throttle.turn(url, **request):
            return True
    except TurnTimeoutError:
        return False


def as_message(name: str, value: str) -> Message:
    message = Message()
    message[name] = value
    return message


@pytest.mark.parametrize(
    "headers",
    [
        {"Retry-After": "600"},
        {"retry-after": 600},
        {"Retry-After": ["600"]},
        [("Retry-After", b"600")],
        as_message("Retry-After", "600"),
    ],
    ids=["dict", "number", "list", "pairs", "message"],
)
def test_a_reported_429_pauses_that_key_at_that_destination(headers: Any) -> None:
    throttle = limited()
    with throttle.turn(HOST, key="one") as turn:
        turn.report(429, headers)

    with pytest.raises(TurnTimeoutError, match="max_wait") as raised, throttle.turn(f"https://{HOST}/", key="one"):
        pass
    assert 590 < raised.value.wait_s <= 600
    assert not turn.should_retry
    assert may_start(throttle, key="two")
    assert may_start(throttle, "other.example.com", key="one")


def test_a_key_shares_its_limit_with_a_transport_that_sends_it() -> None:
    api = httpx.MockTransport(lambda request: httpx.Response(200))
    with httpx.Client(transport=EZThrottleTransport(api, rps=0.01)) as client:
        client.get(f"https://{HOST}/", headers={"Authorization": "Bearer one"})
        client.get(f"https://{HOST}/", headers={"X-API-Key": "two"})

    throttle = Throttle(rps=0.01, max_wait=5)
    requests = [{"key": "one"}, {"headers": {"X-API-Key": "two"}}, {"key": "three"}]
    assert [False, False, True] == [may_start(throttle, **request) for request in requests]


@pytest.mark.parametrize(
    ("method", "status", "attempts"), [("POST", 429, 2), ("POST", 500, 1), ("GET", 500, 2), ("GET", 404, 1)]
)
def test_a_turn_says_when_another_attempt_is_safe(method: str, status: int, attempts: int) -> None:
    statuses = iter([status, 200])
    turn = Throttle(rps=1_000).turn(HOST, method=method)
    made = 0
    while not made or turn.should_retry:
        with turn:
            made += 1
            turn.report(next(statuses), {"Retry-After": "0.01"})
    assert attempts == made


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
@pytest.mark.parametrize("is_reported", [False, True])
def test_an_error_in_the_block_passes_and_frees_the_slot(error: type[BaseException], is_reported: bool) -> None:
    throttle = limited(max_concurrent=1)

    def fail() -> None:
        with throttle.turn(HOST) as turn:
            if is_reported:
                turn.report(200)
            raise error

    with pytest.raises(error):
        fail()
    assert may_start(throttle)


async def test_the_block_holds_its_slot_until_it_ends_or_is_cancelled() -> None:
    throttle = limited(max_concurrent=1)
    entered = asyncio.Event()

    async def hold() -> None:
        async with throttle.turn(HOST) as turn:
            turn.report(200)
            entered.set()
            await asyncio.Event().wait()

    holding = asyncio.create_task(hold())
    await entered.wait()
    assert not await asyncio.to_thread(may_start, throttle)
    holding.cancel()
    await asyncio.wait([holding])
    assert await asyncio.to_thread(may_start, throttle)


def test_calls_that_report_nothing_still_run_side_by_side_on_trio() -> None:
    throttle = Throttle(rps=1_000)
    inside = [0]

    async def call() -> None:
        async with throttle.turn(HOST):
            inside.append(inside[-1] + 1)
            await trio.sleep(0.1)
            inside.append(inside[-1] - 1)

    async def call_often() -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(30):
                nursery.start_soon(call)

    trio.run(call_often)
    assert max(inside) > 5


def test_a_block_inside_another_does_not_wait_for_its_own_slot_for_good() -> None:
    throttle = Throttle(rps=1_000, max_wait=20, destinations={HOST: {"max_concurrent": 1}})
    with throttle.turn(HOST):
        assert may_start(throttle)


def test_the_real_usage_replaces_the_stated_cost() -> None:
    throttle = limited(budget=["100 points/day"])
    with throttle.turn(HOST, cost={"points": 90}) as turn:
        turn.record_usage({"points": 10})

    assert [True, False] == [may_start(throttle, cost={"points": 80}) for _ in range(2)]
    with pytest.raises(OverBudgetError):
        may_start(throttle, cost={"points": 101})


def test_a_wait_for_tokens_is_logged_as_that(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ezthrottle_provider.outbound.limiter.pacer._LONG_WAIT_S", 0.05)
    throttle = Throttle(max_wait=1, destinations={HOST: {"rps": 1_000, "budget": ["100 tokens/day", "50/day"]}})
    assert [True, False] == [may_start(throttle, cost={"tokens": 80}) for _ in range(2)]
    until(lambda: "waiting longer than usual: 1 wait for the budget of tokens\n" in caplog.text)


def test_wrong_use_gets_a_clear_error() -> None:
    throttle = Throttle(rps=1_000, allow_hosts=[HOST])
    with pytest.raises(ValueError, match="url: must be an http"):
        throttle.turn("ftp://api.example.com")
    with pytest.raises(ValueError, match="cost must map"):
        throttle.turn(HOST, cost={"points": -1})
    with pytest.raises(HostRefusedError):
        throttle.turn("other.example.com")
    with pytest.raises(ValueError, match="cannot be enforced"):
        Throttle(allow_private=False)

    turn = throttle.turn(HOST)
    with pytest.raises(RuntimeError, match="inside the turn's block"):
        turn.report(200)
    with turn, pytest.raises(RuntimeError, match="in use"), turn:
        pass


@pytest.mark.slow
def test_the_block_needs_no_http_client() -> None:
    program = """
import sys
from ezthrottle_provider import Throttle
with Throttle().turn("api.example.com"):
    assert not {"aiohttp", "httpx", "requests", "redis", "cryptography"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", program], check=True)
