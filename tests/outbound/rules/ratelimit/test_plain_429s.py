"""An API that sends nothing but 429 gets a rate that is learnt from them. In virtual time, against random APIs."""

import heapq
import random
from collections import deque
from dataclasses import dataclass, field
from math import inf

import pytest

from ezthrottle_provider.outbound.rules.ratelimit.cooldowns import Cooldowns
from ezthrottle_provider.outbound.rules.ratelimit.limiter import RateLimiter, RateLimitInfo, RateSettings

pytestmark = pytest.mark.unit

KINDS = ("bucket", "fixed", "sliding")


@dataclass
class Api:
    """Serves ``limit`` requests in ``window_s``; from request 1,000 on, ``change`` times as many."""

    kind: str
    limit: int
    window_s: float
    change: float = 1.0
    latency_s: float = 0.01
    noise: float = 0.0  # the share of requests that it rejects at any rate
    served: int = 0
    rejected: int = 0
    shortest_s: float = 0.0  # the least time that its limit allows for the served requests
    _tokens: float = inf
    _filled_at: float = -1.0
    _times: deque[float] = field(default_factory=deque)

    def serves(self, now: float, rng: random.Random) -> bool:
        limit = max(1, round(self.limit * self.change)) if self.served >= 1_000 else self.limit
        since = now - (now % self.window_s if self.kind == "fixed" else self.window_s)
        while self._times and self._times[0] < since:
            self._times.popleft()
        self._tokens = min(limit, self._tokens + (now - self._filled_at) * limit / self.window_s)
        self._filled_at = now
        fits = self._tokens >= 1 if self.kind == "bucket" else len(self._times) < limit
        if not fits or rng.random() < self.noise:
            self.rejected += 1
            return False
        self._times.append(now)
        self._tokens = self._tokens - 1
        self.served = self.served + 1
        self.shortest_s += self.window_s / limit
        return True


def run(api: Api, rps: float, seed: int = 0, *, learns: bool = True) -> tuple[float, float]:
    """Have 2,000 requests served. Return the share of the calls that were rejected, and of the limit that was used."""
    rng, limiter = random.Random(seed), RateLimiter(RateSettings(rps=rps))
    cooldowns = Cooldowns(limiter)
    now = began = rng.uniform(0.0, 60.0)
    in_flight: list[tuple[float, float, bool]] = []
    while api.served < 2_000:
        limiter.rps = limiter.rps if learns else rps
        send_at = max(now, limiter.ready_at(now, len(in_flight)))
        if not in_flight or send_at < in_flight[0][0]:
            now = limiter.take(send_at)
            took_s = api.latency_s * rng.uniform(0.8, 1.2)
            heapq.heappush(in_flight, (now + took_s, took_s, api.serves(now, rng)))
            continue
        now, took_s, served = heapq.heappop(in_flight)
        # This is the backoff of a job.
        backoff_s = rng.random() * min(60.0, 2.0 ** min(16, limiter.rate_limited_streak + 1))
        cooldowns.record_response(now, took_s, RateLimitInfo(), is_success=served)
        if not served:
            cooldowns.record_rate_limited(now, ("u",), "key", took_s=took_s, retry_after_s=None, backoff_s=backoff_s)
    return api.rejected / (api.served + api.rejected), api.shortest_s / (now - began)


def random_run(seed: int) -> tuple[Api, float, float]:
    rng = random.Random(seed)
    limit, window_s = round(200 ** rng.random()), rng.choice((1.0, 60.0))
    change = rng.choice((1.0, 1.0, rng.uniform(0.25, 1.0), rng.uniform(1.0, 4.0)))
    api = Api(rng.choice(KINDS), limit, window_s, change, latency_s=0.002 * 100 ** rng.random())
    return api, *run(api, max(rng.choice((2.0, 50.0)), limit / window_s * rng.uniform(4.0, 8.0)), seed)


@pytest.mark.parametrize("kind", KINDS)
def test_learnt_rate_uses_most_of_the_limit_with_few_rejections(kind: str) -> None:
    rejected, used = run(Api(kind, 10, 1.0), 50.0)
    assert rejected <= 0.1 and used >= 0.8


def test_control_fixed_rate_underuses_the_limit_or_is_often_rejected() -> None:
    rejected, used = run(Api("sliding", 10, 1.0), 50.0, learns=False)
    assert not (rejected <= 0.1 and used >= 0.8)


@pytest.mark.extended
def test_learnt_rate_fits_nine_in_ten_random_apis_and_uses_half_of_any_limit() -> None:
    results = [random_run(seed)[1:] for seed in range(40)]
    assert 36 <= sum(rejected <= 0.1 and used >= 0.8 for rejected, used in results)
    assert all(rejected <= 0.2 and used >= 0.5 for rejected, used in results)


@pytest.mark.parametrize(("noise", "least"), [(0.01, 0.7), (0.1, 0.25), (0.3, 0.05)])
def test_random_429s_do_not_stall_the_key(noise: float, least: float) -> None:
    assert least <= run(Api("bucket", 50, 1.0, noise=noise), 50.0)[1]


def test_configured_rate_returns_after_half_an_hour_without_429() -> None:
    limiter, now = RateLimiter(RateSettings(rps=50.0)), 0.0
    for _ in range(10):  # an outage in which few calls are served
        for _ in range(30):
            now += limiter.next_cooldown_s(now, 0.0, 60.0)
        limiter.record_success(now, 0.0)
    assert 0.01 == limiter.rps
    for call in range(13):
        limiter.record_success(now + 1_801.0 + call, 0.0)
    assert 50.0 == limiter.rps


def test_rate_from_a_header_is_not_changed_by_429s() -> None:
    limiter = RateLimiter(RateSettings(rps=50.0))
    limiter.learn(0.0, RateLimitInfo(rps=5.0))
    for now in range(100):
        limiter.record_success(now + limiter.next_cooldown_s(now, 0.0, 0.5), 0.0)
    assert 5.0 == limiter.rps
