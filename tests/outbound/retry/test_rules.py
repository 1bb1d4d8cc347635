"""The engine's decisions, with the time passed in: what an answer means, how fast to go, when to try again."""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable
from typing import Any

import pytest

from ezthrottle_provider.outbound.http.models import Failure
from ezthrottle_provider.outbound.jobs.job import Job, RetryPolicy
from ezthrottle_provider.outbound.ratelimit.budgets import Remaining
from ezthrottle_provider.outbound.ratelimit.cooldowns import Cooldowns
from ezthrottle_provider.outbound.ratelimit.headers import parse_rate_limit_headers
from ezthrottle_provider.outbound.ratelimit.limiter import RateLimiter, RateLimitInfo, RateSettings
from ezthrottle_provider.outbound.retry.budget import RetryBudget
from ezthrottle_provider.outbound.retry.classify import classify_response
from ezthrottle_provider.outbound.retry.policy import RetryDecision, decide_retry
from ezthrottle_provider.outbound.stores.redis.batcher import StoreClock

NOW_MS = 1_800_000_000_000
GET = Job(url="https://api.example.com/")
POST = Job(url="https://api.example.com/", method="POST")
KEYED = Job(url="https://api.example.com/", method="POST", idempotent_key="k")
LOST = Failure("connection_lost")
NEVER_SENT = Failure("connection_failed", maybe_sent=False)


def verdict(
    job: Job, outcome: int | Failure, *, tries: int = 1, wait_s: float | None = None, **more: Any
) -> RetryDecision:
    status = outcome if isinstance(outcome, int) else 0
    met = classify_response(status, ()) if isinstance(outcome, int) else outcome
    return decide_retry(
        job,
        met,
        status=status,
        attempts=tries,
        now_ms=NOW_MS,
        first_attempt_ms=NOW_MS,
        wait_s=wait_s,
        jitter=0.5,
        **more,
    )


@pytest.mark.parametrize("status", [200, 204, 302, 400, 401, 404, 422])
def test_an_answer_that_another_try_would_not_change_ends_the_job(status: int) -> None:
    assert verdict(POST, status) == RetryDecision()


@pytest.mark.parametrize(
    ("job", "outcome", "again"),
    [
        (GET, 500, True),
        (GET, LOST, True),
        (KEYED, 500, True),
        (KEYED, LOST, True),
        (POST, NEVER_SENT, True),
        (POST, 429, True),
        (POST, 408, True),
        (POST, 500, False),
        (POST, LOST, False),
    ],
)
def test_only_what_may_be_repeated_is_repeated(job: Job, outcome: int | Failure, again: bool) -> None:
    found = verdict(job, outcome)
    assert (found.due is not None) is again
    assert again or found.reason == "outcome_unknown"
    assert verdict(job, outcome, idempotent=True).due is not None


def test_a_503_proves_nothing_even_with_a_time_to_come_back() -> None:
    assert verdict(POST, 503).reason == "outcome_unknown"
    assert verdict(POST, 503, wait_s=7).reason == "outcome_unknown"
    assert verdict(GET, 503, wait_s=7).due == NOW_MS + 7_000


def test_a_rate_limit_uses_up_no_try_unless_somebody_has_counted_them() -> None:
    assert verdict(POST, 429, tries=1_000, wait_s=7).due == NOW_MS + 7_000
    assert verdict(POST, 429, wait_s=86_400).reason == "execution_deadline_exceeded"
    counted = Job(url=GET.url, retry_policy=RetryPolicy(max_retries=4))
    assert verdict(counted, 429, tries=4).due is not None
    assert verdict(counted, 429, tries=5).reason == "retries_exhausted"


def test_the_wait_grows_with_every_try_and_ends() -> None:
    waits = [(verdict(GET, 500, tries=tries).due or 0) - NOW_MS for tries in range(1, 5)]
    assert waits == [1_000, 2_000, 4_000, 8_000]
    assert verdict(GET, 500, tries=5) == RetryDecision(reason="retries_exhausted")


def test_a_job_without_an_end_of_its_own_is_given_up_after_a_day() -> None:
    job = Job(url=GET.url, retry_policy=RetryPolicy(max_retries=-1))
    assert verdict(job, 500, tries=1_000).due == NOW_MS + 30_000
    assert verdict(job, 500, wait_s=86_400).reason == "execution_deadline_exceeded"


def test_a_pace_is_kept_without_losing_any_of_it() -> None:
    limits, now, starts = RateLimiter(RateSettings(rps=200)), 100.0, []
    while now < 110.0:
        if limits.ready_at(now) <= now:
            limits.take(now)
            starts.append(now)
        now += 0.00073  # a timer that is always a little late
    assert len(starts) == pytest.approx(2_000, abs=2)
    for first, start in enumerate(starts):
        window = [other for other in starts[first : first + 50] if other <= start + 0.1]
        assert len(window) <= 200 * (0.1 + 0.010) + 1


def calls_at(
    limits: RateLimiter,
    until: float,
    delay_s: Callable[[float], float],
    *,
    still_s: float = 0.0,
    leave_first: bool = True,
) -> list[float]:
    """Start calls whenever they may, look every 0.1 ms, and return when they left: so long after their start.

    For ``still_s`` of every 0.1 s nothing happens, as when another thread keeps this one from its work; then those that
    are late leave before others start, or after them.
    """
    now, on_the_way, left = 100.05, list[tuple[float, float, float]](), list[float]()

    def leave() -> None:
        while on_the_way and on_the_way[0][0] <= now:
            _, *started = on_the_way.pop(0)
            wait_s = limits.record_send(now, *started)
            if wait_s > 0.0:
                insort(on_the_way, (now + max(wait_s, 0.0001), *started))  # as time goes on
            else:
                left.append(now)

    while now < until:
        if now % 0.1 >= still_s:
            if leave_first:
                leave()
            while limits.ready_at(now) <= now:
                limits.take(now)
                on_the_way.append((now + delay_s(now), now, limits.last_booking))
                on_the_way.sort()
            leave()
        now += 0.0001
    return left


@pytest.mark.parametrize("leave_first", [True, False])
def test_calls_that_leave_late_do_not_bring_the_next_ones_too_near(leave_first: bool) -> None:
    limits = RateLimiter(RateSettings(rps=2_000))
    for _ in range(100):
        limits.record_response(99.0, 0.001)
    left = calls_at(
        limits,
        102.0,
        lambda now: 0.004 if now % 0.1 > 0.09 else 0.0005,
        still_s=0.01,
        leave_first=leave_first,
    )
    due, ahead_s = 0.0, 0.0
    for at in left:
        ahead_s = max(ahead_s, due - at)
        due = max(due, at) + 1 / 2_000
    assert ahead_s <= 0.0061  # of the 10 ms that a server forgives
    assert len(left) >= 3_900 * 0.915  # for 7.5 ms of every 100 the destination has nothing to do


@pytest.mark.parametrize(("rps", "delay_s"), [(2, 0.3), (200, 0.05), (2_000, 0.05)])
def test_a_pace_is_used_where_each_call_has_to_open_a_connection(rps: float, delay_s: float) -> None:
    left = calls_at(RateLimiter(RateSettings(rps=rps)), 103.05, lambda now: delay_s)
    assert len(left) >= (3 - delay_s) * rps * 0.985 - 1


def test_a_pace_that_falls_holds_up_no_call_that_had_started() -> None:
    limits = RateLimiter(RateSettings(rps=2_000))
    started = []
    for _ in range(10):
        limits.take(10.0)
        started.append(limits.last_booking)
    limits.learn(10.0, RateLimitInfo(rps=1))
    assert [limits.record_send(10.0, 10.0, booked) for booked in started] == [0.0] * 10
    assert limits.ready_at(10.0) > 10.9


def test_one_call_that_never_leaves_delays_no_other() -> None:
    left = calls_at(
        RateLimiter(RateSettings(rps=200)), 110.0, lambda now: 1_000.0 if now < 100.001 or now % 1 < 0.01 else 0.0
    )
    assert len(left) >= 2_000 * 0.96


def test_the_second_call_is_not_early_where_the_first_was_seen_late() -> None:
    quick, slow = RateLimiter(RateSettings(rps=5)), RateLimiter(RateSettings(rps=5))
    for limits in (quick, slow):
        limits.take(10.0)
    quick.record_response(10.02, 0.02)
    assert quick.ready_at(10.02) == pytest.approx(10.22, abs=0.004)
    slow.record_response(13.0, 3.0)  # that is how long it takes, and not how late it was
    assert slow.ready_at(13.0) < 10.3


def test_a_strict_destination_gets_no_call_early_however_fast_it_is() -> None:
    limits = RateLimiter(RateSettings(rps=1_000, strict=True))
    for answer in range(200):
        limits.take(10.0 + answer / 100)
        limits.record_send(10.0 + answer / 100, 10.0 + answer / 100, limits.last_booking)
        limits.record_response(10.0 + answer / 100, 0.001)
    assert limits.ready_at(11.99) == pytest.approx(11.991)


def test_the_default_pace_is_two_a_second() -> None:
    limits = RateLimiter(RateSettings())
    limits.take(10.0)
    assert limits.ready_at(10.0) == pytest.approx(10.5, abs=0.004)


def test_what_an_answer_says_acts_at_once_in_both_directions() -> None:
    limits = RateLimiter(RateSettings(rps=2, max_rps=50))
    limits.take(10.0)
    limits.learn(10.0, RateLimitInfo(rps=20))
    assert limits.ready_at(10.0) == pytest.approx(10.05, abs=0.004)
    limits.learn(10.0, RateLimitInfo(rps=1_000))
    assert limits.rps == 50
    limits.learn(10.0, RateLimitInfo(rps=0.01, max_concurrent=3))
    assert (limits.rps, limits.max_concurrent) == (0.5, 3)
    Cooldowns(limits).cool_down_key(10.0, 30.0)
    assert limits.ready_at(10.0) == 40.0


def test_one_call_goes_first_and_then_as_many_as_the_pace_needs() -> None:
    limits = RateLimiter(RateSettings(rps=100))
    assert limits.max_concurrent == 1
    limits.record_response(1.0, 0.1)
    assert limits.max_concurrent == 20
    assert RateLimiter(RateSettings(rps=100, max_concurrent=5)).max_concurrent == 5


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({"X-EZTHROTTLE-RPS": "10", "X-EZTHROTTLE-MAX-CONCURRENT": "4"}, RateLimitInfo(rps=10, max_concurrent=4)),
        ({"X-Aqueduct-RPS": "3", "X-EZTHROTTLE-RPS": "10"}, RateLimitInfo(rps=3)),
        ({"RateLimit": '"permin";r=20;t=10', "RateLimit-Policy": '"permin";q=50;w=60'}, RateLimitInfo(rps=2)),
        ({"RateLimit": '"a";r=0;t=23, "b";r=5;t=1'}, RateLimitInfo(rps=5, wait_s=23)),
        ({"RateLimit-Policy": '"conc";q=10;qu="concurrent-requests"'}, RateLimitInfo(max_concurrent=10)),
        ({"RateLimit-Remaining": "30", "RateLimit-Reset": "60"}, RateLimitInfo(rps=0.5)),
        ({"X-RateLimit-Remaining": "50", "X-RateLimit-Reset": str(NOW_MS // 1000 + 100)}, RateLimitInfo(rps=0.5)),
        (
            {"x-ratelimit-remaining-requests": "720", "x-ratelimit-reset-requests": "6m0s"},
            RateLimitInfo(rps=2),
        ),
        (
            {"x-ratelimit-remaining-tokens": "0", "x-ratelimit-reset-tokens": "120ms"},
            RateLimitInfo(wait_s=0.12, budgets=(Remaining("tokens", 0.0),)),
        ),
        ({"Retry-After": "5", "X-RateLimit-Remaining": "0", "X-RateLimit-Reset": "9"}, RateLimitInfo(wait_s=5)),
        ({"X-EZTHROTTLE-RPS": "0", "X-EZTHROTTLE-MAX-CONCURRENT": "-1"}, RateLimitInfo()),
        ({"X-EZTHROTTLE-RPS": "1e309", "RateLimit": "§%&", "X-RateLimit-Remaining": "x"}, RateLimitInfo()),
        ({"X-RateLimit-Remaining": "x", "X-RateLimit-Reset": "9"}, RateLimitInfo()),
        ({"Content-Type": "text/plain"}, RateLimitInfo()),
    ],
)
def test_every_family_of_headers_is_read_and_garbage_ignored(headers: dict[str, str], expected: RateLimitInfo) -> None:
    found = parse_rate_limit_headers(headers.items(), now=NOW_MS / 1000)
    assert found == RateLimitInfo(
        rps=pytest.approx(expected.rps) if expected.rps else expected.rps,
        max_concurrent=expected.max_concurrent,
        wait_s=pytest.approx(expected.wait_s) if expected.wait_s else expected.wait_s,
        budgets=expected.budgets,
    )


def outage(budget: RetryBudget | None, *, seconds: int, per_second: int) -> float:
    """Return the calls that a destination that is down gets, divided by those that it would have got anyway."""
    waiting, calls, now = 0, 0, 0.0
    for now in (float(second) for second in range(seconds)):
        for _ in range(per_second):
            if budget:
                budget.start(now, retry=False)
            calls += 1
        waiting += per_second
        retries = waiting if budget is None else 0
        while budget and retries < waiting and budget.next_retry_at(now) <= now:
            budget.start(now, retry=True)
            retries += 1
        calls += retries
    return calls / (seconds * per_second)


def test_an_outage_is_made_hardly_worse_by_those_who_try_again() -> None:
    assert outage(RetryBudget(), seconds=600, per_second=20) <= 1.1 + 0.005
    assert outage(None, seconds=600, per_second=20) > 10


def test_a_destination_that_is_back_gets_its_retries_soon() -> None:
    budget, now, served = RetryBudget(), 1_000.0, 0
    budget.tokens = 0.0
    budget.start(now, retry=True)
    while served < 1_000:
        now = max(now + 0.001, budget.next_retry_at(now))
        budget.start(now, retry=True)
        budget.succeeded()
        served += 1
    assert now < 1_010.0


def test_attempts_that_were_not_made_neither_use_up_retries_nor_earn_any() -> None:
    budget = RetryBudget()
    for retry in (True, False):
        for _ in range(100):
            budget.start(1_000.0, retry=retry)
            budget.refund(retry=retry)
    assert budget.next_retry_at(1_000.0) == 1_000.0
    budget.start(1_000.0, retry=True)
    assert budget.next_retry_at(1_000.0) == 1_001.0


def test_a_call_that_came_too_soon_stops_its_key_for_some_intervals_and_twice_as_long_each_time() -> None:
    limits = RateLimiter(RateSettings(rps=1_000))
    pauses, rests = Cooldowns(limits), []
    now = 0.0
    for _ in range(4):
        for _ in range(2):  # the second left before that was known
            pauses.record_rate_limited(now, ("u1",), "key", took_s=0.0, retry_after_s=None, backoff_s=0.1)
        rests.append(round(limits.not_before - now, 3))
        now = limits.not_before
    assert rests == [0.02, 0.04, 0.08, 0.1]


def test_the_clock_of_a_store_is_known_as_well_as_its_quickest_answer() -> None:
    clock = StoreClock()  # the store's is 100 s ahead
    clock.update(10.0, 110_050_000, 10.1)
    assert clock.to_monotonic(120_000_000) == pytest.approx(20.0, abs=0.051)
    clock.update(11.0, 111_000_400, 11.001)
    clock.update(12.0, 112_900_000, 13.0)  # a slow one says nothing wrong
    assert clock.to_monotonic(120_000_000) == pytest.approx(20.0, abs=0.001)
    clock.update(14.0, 14_000_000, 14.001)  # it was set
    assert clock.to_monotonic(20_000_000) == pytest.approx(20.0, abs=0.002)
