"""How the scope of a 429 is found: the whole key or a part of it. In virtual time."""

from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.rules.ratelimit.cooldowns import Cooldowns
from ezthrottle_provider.outbound.rules.ratelimit.limiter import RateLimiter, RateSettings
from ezthrottle_provider.outbound.rules.ratelimit.scopes import scopes_of

ANNA = ("t1", "r1", "u1")
ANNA_OTHER_URL = ("t1", "r1", "u2")
BEN = ("t1", "r2", "u1")
OTHER_TENANT = ("t2", "r3", "u1")


def after_429(
    scopes: tuple[str, ...] = ANNA, about: str = "unknown", wait_s: float = 600.0
) -> tuple[Cooldowns, RateLimiter]:
    limiter = RateLimiter(RateSettings(rps=10))
    cooldowns = Cooldowns(limiter)
    record_429(cooldowns, 0.0, scopes, about, wait_s)
    return cooldowns, limiter


def record_429(
    cooldowns: Cooldowns, now: float, scopes: tuple[str, ...], about: str = "unknown", wait_s: float = 600.0
) -> None:
    cooldowns.record_rate_limited(now, scopes, about, took_s=0.1, retry_after_s=wait_s, backoff_s=1.0)


def test_most_different_request_is_chosen_as_probe() -> None:
    cooldowns, limiter = after_429()
    assert (600.0, True) == (limiter.not_before, cooldowns.may_probe(1.0))
    assert OTHER_TENANT == cooldowns.choose_probe(1.0, [ANNA, ANNA_OTHER_URL, BEN, OTHER_TENANT], tuple)
    assert cooldowns.choose_probe(1.0, [ANNA], tuple) is None


@pytest.mark.parametrize(
    ("probe", "blocked"), [(OTHER_TENANT, [ANNA, ANNA_OTHER_URL, BEN]), (BEN, [ANNA, ANNA_OTHER_URL])]
)
def test_served_probe_narrows_cooldown_to_the_widest_scope_it_lacks(probe: tuple[str, ...], blocked: list) -> None:
    cooldowns, limiter = after_429()
    cooldowns.record_served(1.0, probe, took_s=0.1)
    assert limiter.not_before < 0.0
    assert blocked == [
        one for one in (ANNA, ANNA_OTHER_URL, BEN, OTHER_TENANT) if cooldowns.limited_until(one) == 600.0
    ]


def test_request_sent_before_the_429_is_not_a_probe() -> None:
    cooldowns, limiter = after_429()
    cooldowns.record_served(1.0, OTHER_TENANT, took_s=1.1)
    assert 600.0 == limiter.not_before


def test_rejected_probe_cools_down_the_whole_key() -> None:
    cooldowns, limiter = after_429()
    record_429(cooldowns, 1.0, BEN, wait_s=5.0)
    assert (600.0, False) == (limiter.not_before, cooldowns.is_scope_unknown(2.0))


def test_two_429s_without_a_common_scope_allow_no_probe() -> None:
    cooldowns, _ = after_429()
    record_429(cooldowns, 0.01, ("t2", "u9"))
    assert not cooldowns.may_probe(1.0)


@pytest.mark.parametrize(("wait_s", "may_probe"), [(1.0, False), (600.0, True)])
def test_short_cooldown_allows_only_one_probe(wait_s: float, may_probe: bool) -> None:
    cooldowns, _ = after_429(wait_s=wait_s)
    cooldowns.start_probe(0.1)
    assert not cooldowns.may_probe(0.1)
    cooldowns.record_served(0.3, OTHER_TENANT, took_s=0.1)
    record_429(cooldowns, 0.5, ("t3", "u3"), wait_s=wait_s)
    assert may_probe == cooldowns.may_probe(0.5)


def test_repeated_429_in_a_known_scope_blocks_only_that_scope() -> None:
    cooldowns, limiter = after_429(wait_s=1.0)
    cooldowns.record_served(0.3, BEN, took_s=0.1)
    record_429(cooldowns, 1.2, ANNA_OTHER_URL, wait_s=1.0)
    assert (True, 2.2) == (limiter.not_before < 0.0, cooldowns.limited_until(ANNA))


@pytest.mark.parametrize(
    ("about", "blocked"), [("job", []), ("recipient", [ANNA, ANNA_OTHER_URL]), ("key", [ANNA, ANNA_OTHER_URL, BEN])]
)
def test_known_scope_needs_no_probe(about: str, blocked: list) -> None:
    cooldowns, _ = after_429(about=about)
    assert (False, blocked) == (
        cooldowns.is_scope_unknown(1.0),
        [one for one in (ANNA, ANNA_OTHER_URL, BEN) if cooldowns.limited_until(one) > 1],
    )


def test_deadlines_merge_in_any_order() -> None:
    cooldowns, _ = after_429()
    cooldowns.start_probe(0.1)
    cooldowns.record_served(0.3, BEN, took_s=0.1)
    for order in permutations(cooldowns.unpublished.items()):
        limiter = RateLimiter(RateSettings())
        other = Cooldowns(limiter)
        for name, until in order:
            other.merge(1.0, {name: until})
        assert (True, 600.0) == (limiter.not_before < 0.0, other.limited_until(ANNA))


def test_deadlines_are_bounded_and_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ezthrottle_provider.outbound.rules.ratelimit.cooldowns._MAX_DEADLINES", 100)
    cooldowns, limiter = after_429(about="job")
    for number in range(200):
        record_429(cooldowns, 1.0, (f"r{number}",), "recipient")
    assert (True, 601.0) == (len(cooldowns.deadlines) <= 100, limiter.not_before)
    assert 601.0 <= cooldowns.expires_at(2.0) < 800.0
    assert cooldowns.expires_at(800.0) < 0.0


@pytest.mark.parametrize(("at", "key_waits"), [(100.0, False), (3_000.0, True)])
def test_a_scope_that_was_limited_long_ago_explains_no_new_429(at: float, key_waits: bool) -> None:
    cooldowns, limiter = after_429(about="recipient", wait_s=1.0)
    record_429(cooldowns, at, ANNA)
    assert key_waits == (limiter.not_before > at)


@given(st.lists(st.tuples(st.sampled_from([ANNA, ANNA_OTHER_URL, BEN, OTHER_TENANT]), st.sampled_from([0, 1, 30]))))
def test_rejected_scope_always_waits_for_its_retry_after(responses: list) -> None:
    cooldowns, limiter = after_429(about="job")
    deadlines: dict[tuple[str, ...], float] = {}
    for step, (scopes, wait_s) in enumerate(responses):
        now = step * 0.3
        if wait_s:
            record_429(cooldowns, now, scopes, wait_s=wait_s)
            deadlines[scopes] = max(deadlines.get(scopes, 0.0), now + wait_s)
        else:
            cooldowns.record_served(now, scopes, took_s=0.1)
        assert all(
            max(limiter.not_before, cooldowns.limited_until(one)) >= at for one, at in deadlines.items() if at > now
        )


@given(st.binary(max_size=200) | st.text('{}[]":,=&%1aé to', max_size=200).map(str.encode))
def test_any_body_yields_a_scope(body: bytes) -> None:
    assert scopes_of(Job(url="https://a.example/x?y", body=body))[-1][0] in "tpmru"


def test_scopes_are_hashed_with_the_api_key() -> None:
    def scopes(key: str) -> tuple[str, ...]:
        return scopes_of(Job(url="https://a.example/", headers=(("X-Api-Key", key),), body=b'{"to": "+15550100"}'))

    assert "5550100" not in "".join(scopes("one"))
    assert set(scopes("one")).isdisjoint(scopes("two"))
