"""``tuning_hints``: W020 and W021 fit what requests did before a fixed number of slots."""

import pytest

from ezthrottle_provider.inbound.concurrency.gate import Gate
from ezthrottle_provider.inbound.concurrency.tuning_hints import TuningHints
from ezthrottle_provider.instrumentation import Hinted, Hooks
from ezthrottle_provider.monitor.history import Monitor
from ezthrottle_provider.scheduling import Caller, Limits, RequestClass, Scheduler, State
from ezthrottle_provider.scheduling.protection.rules import PoolProtection, protection_of

pytestmark = pytest.mark.unit

SLOTS = 4
FEW = SLOTS - 1
MANY = 3 * SLOTS


def hinted(*windows: tuple[int, float], cpu: float, route: str = "/{seconds}") -> list[Hinted]:
    """Return the hints after some half minutes: in each, this many requests at a time, which take this many seconds."""
    found: list[Hinted] = []
    scheduler = Scheduler(protect=PoolProtection, slots=SLOTS)
    now = 0.0
    gate = Gate(scheduler, hooks=Hooks(), clock=lambda: now)
    monitor = Monitor(gate, sending={}, state=lambda: (True, False), cost_is_time=True, on_error=pytest.fail)
    hints = TuningHints(scheduler, found.append, samples=monitor.samples, cpu_s=lambda: cpu * now)
    callers = [Caller(f"c{number}", f"k{number}", verified=True, limits=Limits()) for number in range(MANY)]
    for at_once, seconds in windows:
        until = now + 31.0
        while now < until:
            tickets = [
                gate.acquire(now, caller, RequestClass(route=route.format(seconds=seconds)))
                for caller in callers[:at_once]
            ]
            monitor.on_tick(now)
            hints.on_tick(now)
            while tickets:
                now += seconds
                for ticket in [ticket for ticket in tickets if ticket.state is State.GRANTED]:
                    gate.release(ticket)
                    tickets.remove(ticket)
    return found


@pytest.mark.parametrize(
    ("expected", "windows", "cpu"),
    [
        ([], ((FEW, 0.1), (FEW, 0.1)), 0.1),
        ([("W020", "lower max_concurrent")], ((FEW, 0.1), (FEW, 1.0)), 0.1),
        ([("W021", "Raise max_concurrent")], ((FEW, 0.1), (MANY, 0.1)), 0.1),
        ([], ((FEW, 0.1), (MANY, 0.1)), 0.9),  # the process is busy
        ([], ((FEW, 0.1), (MANY, 0.5)), 0.1),  # what is behind it is busy
    ],
)
def test_too_many_or_too_few_slots_are_reported(
    expected: list[tuple[str, str]], windows: tuple[tuple[int, float], ...], cpu: float
) -> None:
    hints = hinted(*windows, cpu=cpu, route="/report")
    assert [id_ for id_, _ in expected] == [hint.id for hint in hints]
    for hint, (_, text) in zip(hints, expected, strict=True):
        assert text in hint.text
        assert hint.text.endswith(', or set it to "auto".')


def test_requests_to_slower_routes_than_before_are_no_sign_of_too_many_slots() -> None:
    assert [] == hinted((FEW, 0.1), (FEW, 1.0), cpu=0.1)


@pytest.mark.parametrize(("expected", "busy", "skipped"), [(["W032"], 0.95, 40), ([], 0.95, 5), ([], 0.5, 40)])
def test_process_too_busy_to_accept_requests_is_reported(expected: list[str], busy: float, skipped: int) -> None:
    found: list[str] = []
    now = 0.0
    hints = TuningHints(
        Scheduler(protect=PoolProtection, slots=SLOTS),
        lambda hint: found.append(hint.id),
        cpu_s=lambda: busy * now,
        disconnects=lambda: 100 + (skipped if now else 0),
    )
    for now in (0.0, 15.0, 31.0, 62.0):
        hints.on_tick(now)
    assert expected == found


@pytest.mark.parametrize(
    ("threads", "cpu", "expected"), [(FEW, 0.1, ["W024"]), (FEW, 0.9, []), (MANY, 0.1, []), (0, 0.1, [])]
)
def test_server_with_too_few_threads_is_reported(threads: int, cpu: float, expected: list[str]) -> None:
    found: list[Hinted] = []
    scheduler = Scheduler(protect=PoolProtection, slots=SLOTS)
    now = 0.0
    protection_of(scheduler.pools["default"]).set_automatic(now, (1, 1000))
    hints = TuningHints(scheduler, found.append, cpu_s=lambda: cpu * now)
    hints.threads = threads
    for number in range(FEW):
        scheduler.submit(now, Caller(f"c{number}", f"k{number}", verified=True, limits=Limits()))
    while now < 31.0:
        now += 0.25
        hints.on_tick(now)
    assert expected == [hint.id for hint in found]
