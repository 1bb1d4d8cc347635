"""The rules by which a refusal is found to be about a key or about less, with time as an argument."""

from __future__ import annotations

from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.ratelimit.cooldowns import Cooldowns
from ezthrottle_provider.outbound.ratelimit.limiter import RateLimiter, RateSettings
from ezthrottle_provider.outbound.ratelimit.scopes import scopes_of

ANNA, ANNA_TOO, BEN, OTHER_SHOP = ("t1", "r1", "u1"), ("t1", "r1", "u2"), ("t1", "r2", "u1"), ("t2", "r3", "u1")


def refused(
    subject: tuple[str, ...] = ANNA, about: str = "unknown", wait_s: float = 600.0
) -> tuple[Cooldowns, RateLimiter]:
    limits = RateLimiter(RateSettings(rps=10))
    pauses = Cooldowns(limits)
    refuse(pauses, 0.0, subject, about, wait_s)
    return pauses, limits


def refuse(
    pauses: Cooldowns, now: float, subject: tuple[str, ...], about: str = "unknown", wait_s: float = 600.0
) -> None:
    pauses.record_rate_limited(now, subject, about, took_s=0.1, retry_after_s=wait_s, backoff_s=1.0)


def test_the_call_that_differs_most_tries() -> None:
    pauses, limits = refused()
    assert (600.0, True) == (limits.not_before, pauses.may_probe(1.0))
    assert OTHER_SHOP == pauses.choose_probe(1.0, [ANNA, ANNA_TOO, BEN, OTHER_SHOP], tuple)
    assert pauses.choose_probe(1.0, [ANNA], tuple) is None


@pytest.mark.parametrize(("tried", "held"), [(OTHER_SHOP, [ANNA, ANNA_TOO, BEN]), (BEN, [ANNA, ANNA_TOO])])
def test_the_widest_name_that_it_lacks_is_held(tried: tuple[str, ...], held: list) -> None:
    pauses, limits = refused()
    pauses.record_served(1.0, tried, took_s=0.1)
    assert limits.not_before < 0.0
    assert held == [one for one in (ANNA, ANNA_TOO, BEN, OTHER_SHOP) if pauses.limited_until(one) == 600.0]


def test_a_call_that_left_before_the_refusal_proves_nothing() -> None:
    pauses, limits = refused()
    pauses.record_served(1.0, OTHER_SHOP, took_s=1.1)
    assert 600.0 == limits.not_before


def test_a_try_that_is_refused_pauses_the_key() -> None:
    pauses, limits = refused()
    refuse(pauses, 1.0, BEN, wait_s=5.0)
    assert (600.0, False) == (limits.not_before, pauses.is_scope_unknown(2.0))


def test_so_do_two_refusals_with_nothing_in_common() -> None:
    pauses, _ = refused()
    refuse(pauses, 0.01, ("t2", "u9"))
    assert not pauses.may_probe(1.0)


@pytest.mark.parametrize(("wait_s", "may"), [(1.0, False), (600.0, True)])
def test_after_a_short_pause_that_was_lifted_a_further_refusal_gets_no_try(wait_s: float, may: bool) -> None:
    pauses, _ = refused(wait_s=wait_s)
    pauses.start_probe(0.1)
    assert not pauses.may_probe(0.1)
    pauses.record_served(0.3, OTHER_SHOP, took_s=0.1)
    refuse(pauses, 0.5, ("t3", "u3"), wait_s=wait_s)
    assert may == pauses.may_probe(0.5)


def test_who_was_held_and_is_refused_again_stops_nobody_else() -> None:
    pauses, limits = refused(wait_s=1.0)
    pauses.record_served(0.3, BEN, took_s=0.1)
    refuse(pauses, 1.2, ANNA_TOO, wait_s=1.0)
    assert (True, 2.2) == (limits.not_before < 0.0, pauses.limited_until(ANNA))


@pytest.mark.parametrize(
    ("about", "held"), [("job", []), ("recipient", [ANNA, ANNA_TOO]), ("key", [ANNA, ANNA_TOO, BEN])]
)
def test_what_is_known_needs_no_try(about: str, held: list) -> None:
    pauses, _ = refused(about=about)
    assert (False, held) == (
        pauses.is_scope_unknown(1.0),
        [one for one in (ANNA, ANNA_TOO, BEN) if pauses.limited_until(one) > 1],
    )


def test_notes_may_be_merged_in_any_order() -> None:
    pauses, _ = refused()
    pauses.start_probe(0.1)
    pauses.record_served(0.3, BEN, took_s=0.1)
    for order in permutations(pauses.unpublished.items()):
        limits = RateLimiter(RateSettings())
        other = Cooldowns(limits)
        for note, until in order:
            other.merge(1.0, {note: until})
        assert (True, 600.0) == (limits.not_before < 0.0, other.limited_until(ANNA))


def test_notes_are_bounded_and_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ezthrottle_provider.outbound.ratelimit.cooldowns._MAX_DEADLINES", 100)
    pauses, limits = refused(about="job")
    for number in range(200):
        refuse(pauses, 1.0, (f"r{number}",), "recipient")
    assert (True, 601.0) == (len(pauses.deadlines) <= 100, limits.not_before)
    assert 601.0 <= pauses.expires_at(2.0) < 800.0
    assert pauses.expires_at(800.0) < 0.0


@pytest.mark.parametrize(("at", "key_waits"), [(100.0, False), (3_000.0, True)])
def test_a_scope_that_was_limited_long_ago_explains_no_new_429(at: float, key_waits: bool) -> None:
    pauses, limits = refused(about="recipient", wait_s=1.0)
    refuse(pauses, at, ANNA)
    assert key_waits == (limits.not_before > at)


@given(st.lists(st.tuples(st.sampled_from([ANNA, ANNA_TOO, BEN, OTHER_SHOP]), st.sampled_from([0, 1, 30]))))
def test_whatever_happens_a_refused_call_waits_as_long_as_it_was_asked(answers: list) -> None:
    pauses, limits = refused(about="job")
    asked: dict[tuple[str, ...], float] = {}
    for step, (subject, wait_s) in enumerate(answers):
        now = step * 0.3
        if wait_s:
            refuse(pauses, now, subject, wait_s=wait_s)
            asked[subject] = max(asked.get(subject, 0.0), now + wait_s)
        else:
            pauses.record_served(now, subject, took_s=0.1)
        assert all(max(limits.not_before, pauses.limited_until(one)) >= at for one, at in asked.items() if at > now)


@given(st.binary(max_size=200) | st.text('{}[]":,=&%1aé to', max_size=200).map(str.encode))
def test_any_body_has_a_subject(body: bytes) -> None:
    assert scopes_of(Job(url="https://a.example/x?y", body=body))[-1][0] in "tpmru"


def test_a_subject_names_nobody_and_differs_by_key() -> None:
    def subject(key: str) -> tuple[str, ...]:
        return scopes_of(Job(url="https://a.example/", headers=(("X-Api-Key", key),), body=b'{"to": "+15550100"}'))

    assert "5550100" not in "".join(subject("one"))
    assert set(subject("one")).isdisjoint(subject("two"))
