"""The retry policy, the retry budget and the rate limiter, in virtual time."""

from bisect import insort
from collections.abc import Callable
from typing import Any

import pytest

from ezthrottle_provider.outbound.http.models import Failure
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.stores.redis.sender import StoreClock
from ezthrottle_provider.outbound.rules.call import RetryPolicy
from ezthrottle_provider.outbound.rules.ratelimit.budgets import Remaining
from ezthrottle_provider.outbound.rules.ratelimit.cooldowns import Cooldowns
from ezthrottle_provider.outbound.rules.ratelimit.headers import parse_rate_limit_headers
from ezthrottle_provider.outbound.rules.ratelimit.limiter import RateLimiter, RateLimitInfo, RateSettings
from ezthrottle_provider.outbound.rules.retry.budget import RetryBudget
from ezthrottle_provider.outbound.rules.retry.classify import classify_response
from ezthrottle_provider.outbound.rules.retry.policy import RetryDecision, decide_retry

NOW_MS = 1_800_000_000_000
GET = Job(url="https://api.example.com/")
POST = Job(url="https://api.example.com/", method="POST")
KEYED = Job(url="https://api.example.com/", method="POST", has_own_key=True)
DEDUPLICATED = Job(url="https://api.example.com/", method="POST", idempotent_key="k")
LOST = Failure("connection_lost")
NEVER_SENT = Failure("connection_failed", maybe_sent=False)


def decide(
    job: Job, outcome: int | Failure, *, attempts: int = 1, wait_s: float | None = None, **more: Any
) -> RetryDecision:
    status = outcome if isinstance(outcome, int) else 0
    result = classify_response(status, ()) if isinstance(outcome, int) else outcome
    return decide_retry(
        job,
        result,
        status=status,
        attempts=attempts,
        now_ms=NOW_MS,
        first_attempt_ms=NOW_MS,
        wait_s=wait_s,
        jitter=0.5,
        **more,
    )


@pytest.mark.parametrize("status", [200, 204, 302, 400, 401, 404, 422])
def test_non_retryable_status_finishes_the_job(status: int) -> None:
    assert decide(POST, status) == RetryDecision()


@pytest.mark.parametrize(
    ("job", "outcome", "is_retried"),
    [
        (GET, 500, True),
        (GET, LOST, True),
        (KEYED, 500, True),
        (KEYED, LOST, True),
        (POST, NEVER_SENT, True),
        (POST, 429, True),
        (POST, 408, True),
        (DEDUPLICATED, 500, False),
        (DEDUPLICATED, LOST, False),
        (POST, 500, False),
        (POST, LOST, False),
    ],
)
def test_only_repeatable_or_unserved_requests_are_retried(job: Job, outcome: int | Failure, is_retried: bool) -> None:
    found = decide(job, outcome)
    assert (found.due is not None) is is_retried
    assert is_retried or found.reason == "outcome_unknown"
    assert decide(job, outcome, idempotent=True).due is not None


def test_status_503_with_retry_after_may_have_been_served() -> None:
    assert decide(POST, 503).reason == "outcome_unknown"
    assert decide(POST, 503, wait_s=7).reason == "outcome_unknown"
    assert decide(GET, 503, wait_s=7).due == NOW_MS + 7_000


def test_status_429_counts_as_an_attempt_only_with_max_retries() -> None:
    assert decide(POST, 429, attempts=1_000, wait_s=7).due == NOW_MS + 7_000
    assert decide(POST, 429, wait_s=86_400).reason == "execution_deadline_exceeded"
    counted = Job(url=GET.url, retry_policy=RetryPolicy(max_retries=4))
    assert decide(counted, 429, attempts=4).due is not None
    assert decide(counted, 429, attempts=5).reason == "retries_exhausted"


def test_backoff_doubles_until_retries_are_exhausted() -> None:
    waits = [(decide(GET, 500, attempts=attempts).due or 0) - NOW_MS for attempts in range(1, 5)]
    assert waits == [1_000, 2_000, 4_000, 8_000]
    assert decide(GET, 500, attempts=5) == RetryDecision(reason="retries_exhausted")


def test_unlimited_retries_end_after_a_day() -> None:
    job = Job(url=GET.url, retry_policy=RetryPolicy(max_retries=-1))
    assert decide(job, 500, attempts=1_000).due == NOW_MS + 30_000
    assert decide(job, 500, wait_s=86_400).reason == "execution_deadline_exceeded"


def test_full_rate_is_kept_despite_late_timers() -> None:
    limiter = RateLimiter(RateSettings(rps=200))
    now = 100.0
    starts = []
    while now < 110.0:
        if limiter.ready_at(now) <= now:
            limiter.take(now)
            starts.append(now)
        now += 0.00073  # a timer that is always a little late
    assert len(starts) == pytest.approx(2_000, abs=2)
    for first, start in enumerate(starts):
        window = [other for other in starts[first : first + 50] if other <= start + 0.1]
        assert len(window) <= 200 * (0.1 + 0.010) + 1


def simulate_sends(
    limiter: RateLimiter,
    until: float,
    delay_s: Callable[[float], float],
    *,
    stall_s: float = 0.0,
    send_first: bool = True,
) -> list[float]:
    """Start requests whenever allowed, in steps of 0.1 ms. Return when each was sent: ``delay_s`` after its start.

    The thread stalls for ``stall_s`` of every 0.1 s. With ``send_first``, the overdue requests are then sent before
    new ones start.
    """
    now = 100.05
    pending = list[tuple[float, float, float]]()
    sent = list[float]()

    def send_due() -> None:
        while pending and pending[0][0] <= now:
            _, *started = pending.pop(0)
            wait_s = limiter.record_send(now, *started)
            if wait_s > 0.0:
                insort(pending, (now + max(wait_s, 0.0001), *started))
            else:
                sent.append(now)

    while now < until:
        if now % 0.1 >= stall_s:
            if send_first:
                send_due()
            while limiter.ready_at(now) <= now:
                limiter.take(now)
                pending.append((now + delay_s(now), now, limiter.last_booking))
                pending.sort()
            send_due()
        now += 0.0001
    return sent


@pytest.mark.parametrize("send_first", [True, False])
def test_late_sends_do_not_cause_a_burst(send_first: bool) -> None:
    limiter = RateLimiter(RateSettings(rps=2_000))
    for _ in range(100):
        limiter.record_response(99.0, 0.001)
    sent = simulate_sends(
        limiter,
        102.0,
        lambda now: 0.004 if now % 0.1 > 0.09 else 0.0005,
        stall_s=0.01,
        send_first=send_first,
    )
    due, ahead_s = 0.0, 0.0
    for at in sent:
        ahead_s = max(ahead_s, due - at)
        due = max(due, at) + 1 / 2_000
    assert ahead_s <= 0.0061  # of the 10 ms that a server forgives
    assert len(sent) >= 3_900 * 0.915  # for 7.5 ms of every 100 the destination has nothing to do


@pytest.mark.parametrize(("rps", "delay_s"), [(2, 0.3), (200, 0.05), (2_000, 0.05)])
def test_full_rate_is_kept_when_each_request_opens_a_connection(rps: float, delay_s: float) -> None:
    sent = simulate_sends(RateLimiter(RateSettings(rps=rps)), 103.05, lambda now: delay_s)
    assert len(sent) >= (3 - delay_s) * rps * 0.985 - 1


def test_lowered_rate_does_not_delay_started_requests() -> None:
    limiter = RateLimiter(RateSettings(rps=2_000))
    started = []
    for _ in range(10):
        limiter.take(10.0)
        started.append(limiter.last_booking)
    limiter.learn(10.0, RateLimitInfo(rps=1))
    assert [limiter.record_send(10.0, 10.0, booked) for booked in started] == [0.0] * 10
    assert limiter.ready_at(10.0) > 10.9


def test_request_that_is_never_sent_delays_no_other() -> None:
    sent = simulate_sends(
        RateLimiter(RateSettings(rps=200)), 110.0, lambda now: 1_000.0 if now < 100.001 or now % 1 < 0.01 else 0.0
    )
    assert len(sent) >= 2_000 * 0.96


def test_second_request_allows_for_the_cold_start_of_the_first() -> None:
    quick, slow = RateLimiter(RateSettings(rps=5)), RateLimiter(RateSettings(rps=5))
    for limiter in (quick, slow):
        limiter.take(10.0)
    quick.record_response(10.02, 0.02)
    assert quick.ready_at(10.02) == pytest.approx(10.22, abs=0.004)
    # Most of this time is latency, not a late arrival.
    slow.record_response(13.0, 3.0)
    assert slow.ready_at(13.0) < 10.3


def test_strict_destination_gets_no_early_request_at_a_high_rate() -> None:
    limiter = RateLimiter(RateSettings(rps=1_000, strict=True))
    for index in range(200):
        limiter.take(10.0 + index / 100)
        limiter.record_send(10.0 + index / 100, 10.0 + index / 100, limiter.last_booking)
        limiter.record_response(10.0 + index / 100, 0.001)
    assert limiter.ready_at(11.99) == pytest.approx(11.991)


def test_default_rate_is_two_per_second() -> None:
    limiter = RateLimiter(RateSettings())
    limiter.take(10.0)
    assert limiter.ready_at(10.0) == pytest.approx(10.5, abs=0.004)


def test_announced_limits_apply_immediately_up_and_down() -> None:
    limiter = RateLimiter(RateSettings(rps=2, max_rps=50))
    limiter.take(10.0)
    limiter.learn(10.0, RateLimitInfo(rps=20))
    assert limiter.ready_at(10.0) == pytest.approx(10.05, abs=0.004)
    limiter.learn(10.0, RateLimitInfo(rps=1_000))
    assert limiter.rps == 50
    limiter.learn(10.0, RateLimitInfo(rps=0.01, max_concurrent=3))
    assert (limiter.rps, limiter.max_concurrent) == (0.5, 3)
    Cooldowns(limiter).cool_down_key(10.0, 30.0)
    assert limiter.ready_at(10.0) == 40.0


def test_concurrency_starts_at_one_and_then_follows_rate_and_latency() -> None:
    limiter = RateLimiter(RateSettings(rps=100))
    assert limiter.max_concurrent == 1
    limiter.record_response(1.0, 0.1)
    assert limiter.max_concurrent == 20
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


def outage_load(budget: RetryBudget | None, *, seconds: int, per_second: int) -> float:
    """Return the requests that a destination gets during an outage, relative to its usual traffic."""
    waiting = 0
    calls = 0
    now = 0.0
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


def test_retry_budget_caps_outage_traffic_at_a_tenth_more() -> None:
    assert outage_load(RetryBudget(), seconds=600, per_second=20) <= 1.1 + 0.005
    assert outage_load(None, seconds=600, per_second=20) > 10


def test_retries_resume_quickly_after_recovery() -> None:
    budget = RetryBudget()
    now = 1_000.0
    served = 0
    budget.tokens = 0.0
    budget.start(now, retry=True)
    while served < 1_000:
        now = max(now + 0.001, budget.next_retry_at(now))
        budget.start(now, retry=True)
        budget.succeeded()
        served += 1
    assert now < 1_010.0


def test_refunded_attempts_leave_the_retry_budget_unchanged() -> None:
    budget = RetryBudget()
    for retry in (True, False):
        for _ in range(100):
            budget.start(1_000.0, retry=retry)
            budget.refund(retry=retry)
    assert budget.next_retry_at(1_000.0) == 1_000.0
    budget.start(1_000.0, retry=True)
    assert budget.next_retry_at(1_000.0) == 1_001.0


def test_cooldown_without_retry_after_doubles_up_to_the_backoff() -> None:
    limiter = RateLimiter(RateSettings(rps=1_000))
    cooldowns, durations = Cooldowns(limiter), []
    now = 0.0
    for _ in range(4):
        # The second request was sent before the first 429 arrived.
        for _ in range(2):
            cooldowns.record_rate_limited(now, ("u1",), "key", took_s=0.0, retry_after_s=None, backoff_s=0.1)
        durations.append(round(limiter.not_before - now, 3))
        now = limiter.not_before
    assert durations == [0.02, 0.04, 0.08, 0.1]


def test_store_clock_is_as_precise_as_the_fastest_round_trip() -> None:
    clock = StoreClock()  # the store's is 100 s ahead
    clock.update(10.0, 110_050_000, 10.1)
    assert clock.to_monotonic(120_000_000) == pytest.approx(20.0, abs=0.051)
    clock.update(11.0, 111_000_400, 11.001)
    # A slow round trip does not spoil the estimate.
    clock.update(12.0, 112_900_000, 13.0)
    assert clock.to_monotonic(120_000_000) == pytest.approx(20.0, abs=0.001)
    # The store's clock was set back.
    clock.update(14.0, 14_000_000, 14.001)
    assert clock.to_monotonic(20_000_000) == pytest.approx(20.0, abs=0.002)
