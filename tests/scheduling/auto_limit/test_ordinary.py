"""With nothing set, an ordinary service is as quick as without the queue, and rejects nobody."""

import pytest

from testsupport.marks import extended_except
from testsupport.simulation.traffic import Summary

from .ordinary import BURSTS, ORDINARY, SUSPICIOUS, differences

FIRST = 300
OTHERS = range(301, 304)
SLOW_START_S = 5.0  # the longest that a burst waits here, at the start of a process
QUICK = (
    "100 calls to an LLM at once",
    "400 calls of 0.3 s in a second",
    "a report takes the core for 3 s, beside streams",
    "a browser with 6 connections, 4 threads",
    "4 processes, 100 calls to an LLM at once",
)


@pytest.mark.parametrize("name", extended_except(ORDINARY, *QUICK))
def test_ordinary_traffic_is_neither_delayed_nor_rejected(name):
    assert [] == differences(ORDINARY[name], {}, FIRST)


def test_control_low_fixed_limit_delays_ordinary_traffic():
    assert differences(ORDINARY[QUICK[0]], {"max_concurrent": 4}, FIRST)


@pytest.mark.parametrize("name", extended_except(BURSTS, "100 calls of one customer at once", "100 webhooks at once"))
def test_a_burst_waits_in_slow_start_and_is_served(name):
    requests = BURSTS[name].run({}, FIRST).requests
    assert len(requests) == Summary.of(requests).served
    assert max(request.began_s - request.sent.at_s for request in requests) < SLOW_START_S


@pytest.mark.parametrize(
    ("name", "seed"),
    [("8 calls a second, 0.8 s", 303), pytest.param("50 calls a second, 0.4 s", 301, marks=pytest.mark.extended)],
)
def test_a_cut_is_undone_when_the_service_itself_has_slowed(name, seed):
    requests = SUSPICIOUS[name].run({}, seed).requests
    assert len(requests) == Summary.of(requests).served


@pytest.mark.extended
def test_futile_cut_is_mostly_undone_before_any_rejection():
    """The aim is no rejection at all; the manual names this as a weakness."""
    summaries = [Summary.of(app.run({}, seed).requests) for app in SUSPICIOUS.values() for seed in (FIRST, *OTHERS)]
    assert sum(one.served == one.total for one in summaries) >= 2 / 3 * len(summaries)
    assert sum(one.served for one in summaries) >= 0.97 * sum(one.total for one in summaries)


def test_retries_during_a_slow_upstream_are_not_taken_for_a_lasting_flood():
    summary = Summary.of(SUSPICIOUS["8 calls a second, 0.8 s"].run({}, 302).requests)
    assert summary.total == summary.served
