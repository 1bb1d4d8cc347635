"""Waiting costs nothing: the pacer's work for each second and each request does not grow with the waiters."""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from math import inf
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider import Throttle
from ezthrottle_provider.errors import TurnTimeoutError
from ezthrottle_provider.outbound.client_mode import adapters
from ezthrottle_provider.outbound.limiter.deadlines import DeadlineCheck
from ezthrottle_provider.outbound.limiter.granting import Granting
from ezthrottle_provider.outbound.limiter.timetable import Timetable

HOST = "api.example.com"
WAITERS = 3_000


@pytest.fixture
async def start() -> AsyncIterator[Callable[..., asyncio.Task]]:
    """A function that starts a call in a task. All are cancelled at the end."""
    adapters._pacers.clear()
    tasks = []

    async def call(throttle: Throttle, takes_s: float, request: dict[str, Any]) -> None:
        async with throttle.turn(HOST, **request):
            await asyncio.sleep(takes_s)

    def start(throttle: Throttle, takes_s: float = 0.0, **request: Any) -> asyncio.Task:
        tasks.append(asyncio.create_task(call(throttle, takes_s, request)))
        return tasks[-1]

    yield start
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.slow
@pytest.mark.parametrize("spread", ["one key", "many users", "many keys"])
async def test_the_work_does_not_grow_with_the_waiters(
    start: Callable, monkeypatch: pytest.MonkeyPatch, spread: str
) -> None:
    calls = Counter[str]()

    def count(owner: type, name: str) -> None:
        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: calls.update([name]) or method(*arguments))

    throttle = Throttle(max_wait=3_600, destinations={HOST: {"rps": 50, "max_concurrent_total": 1}})
    field = {"one key": None, "many users": "user", "many keys": "key"}[spread]
    tasks = [start(throttle, 0.02, **({field: str(number)} if field else {})) for number in range(WAITERS)]
    await asyncio.wait(tasks[:2])

    count(DeadlineCheck, "is_too_late")
    count(Granting, "grant_all_locked")
    began_at = time.monotonic()
    await asyncio.wait(tasks[:20])
    sweeps = (time.monotonic() - began_at) / 0.1 + 2
    assert calls["is_too_late"] <= 250 * sweeps
    assert 0 < calls["grant_all_locked"] <= 25 * sweeps + 10 * 20


@pytest.mark.slow
async def test_in_a_long_line_only_those_fail_that_cannot_start_in_time(start: Callable) -> None:
    throttle = Throttle(rps=10, max_wait=100)
    tasks = [start(throttle) for _ in range(WAITERS)]
    # A thousand can start in time, and one more for each tenth of a second that their arrival takes.
    failed = 0
    async with asyncio.timeout(60):
        while failed < WAITERS - 1_200:
            await asyncio.sleep(0.05)
            failed = sum(task.done() and isinstance(task.exception(), TurnTimeoutError) for task in tasks)
    assert not any(task.done() and task.exception() for task in tasks[:900])


@given(st.lists(st.tuples(st.sampled_from(["advance", "discard", "take"]), st.integers(0, 5), st.integers(0, 9))))
def test_a_timetable_does_what_a_dictionary_of_times_would(steps: list[tuple[str, int, int]]) -> None:
    table = Timetable[int]()
    model: dict[int, float] = {}
    for step, item, at in steps * 20:
        if step == "advance":
            assert (at < model.get(item, inf)) == table.advance(item, at)
            model[item] = min(at, model.get(item, inf))
        elif step == "discard":
            table.discard(item)
            model.pop(item, None)
        else:
            times = [model.pop(one) for one in table.take_due(at)]
            assert sorted(times) == times
            assert max(times, default=-inf) <= at < min(model.values(), default=inf)
        assert list(model) == list(table)
    assert min(model.values(), default=inf) == table.next_at


def test_a_timetable_forgets_the_items_that_have_left() -> None:
    table = Timetable[int]()
    table.advance(-1, 0.0)
    for item in range(10_000):
        table.advance(item, 600.0)
        table.discard(item)
    assert len(table._heap) < 100
