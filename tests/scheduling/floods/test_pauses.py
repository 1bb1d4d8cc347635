"""Time in which a worker has not run is no evidence."""

import gc
import threading
import time
from dataclasses import replace
from math import inf
from types import SimpleNamespace

import pytest

from ezthrottle_provider.inbound.concurrency.pause_watch import BEAT_S, PauseWatch
from ezthrottle_provider.scheduling.protection.pauses import Pauses
from ezthrottle_provider.testing import FakeClock
from testsupport import fleets
from testsupport.fleets import Fleet, run_fleet


def test_pauses_explain_a_latency_only_down_to_the_usual_one():
    pauses = Pauses()
    pauses.add(10.0, 10.25)
    pauses.add(11.0, 11.5)
    assert [1.25, 0.5, 1.0] == [pauses.run_s(*span) for span in ((9.75, 11.75), (10.125, 10.75), (12.0, 13.0))]
    assert [1.25, 0.125, 0.0625, inf] == [
        pauses.latency_s(9.9375, seconds, 0.125) for seconds in (2, 0.3125, 0.0625, inf)
    ]


def beating(clock):
    """Return a watch that is needed, and the lengths of the pauses that it reports."""
    found = []
    rules = SimpleNamespace(needs_tick_in_s=lambda: 0.1, note_pause=lambda began, ended: found.append(ended - began))
    scheduler = SimpleNamespace(pools={"default": SimpleNamespace(protection=rules)})
    return PauseWatch(scheduler, threading.RLock(), clock), found


@pytest.mark.parametrize(("late_s", "worked_s", "expected"), [(0.3, 0.0, [0.3]), (0.3, 0.2, [0.1]), (0.3, 0.3, [])])
def test_a_late_beat_is_a_pause_unless_the_process_has_worked(late_s, worked_s, expected):
    clock = FakeClock()
    watch, found = beating(clock)
    watch.work_s = iter([0.0, worked_s]).__next__
    assert watch.begin_beat()
    clock.advance(BEAT_S + late_s)
    watch.check(clock())
    watch.end_beat()
    assert pytest.approx(expected) == found


def test_the_beat_of_a_loop_that_has_ended_is_missed_only_once():
    clock = FakeClock()
    watch, found = beating(clock)
    watch.work_s = lambda: 0.0
    watch.begin_beat()
    for _ in range(3):
        clock.advance(5.0)
        watch.check(clock())
    assert (1, True) == (len(found), watch.begin_beat())


@pytest.mark.slow
def test_a_garbage_collection_is_no_work():
    watch, _ = beating(time.monotonic)
    cpu_s, work_s = time.process_time(), watch.work_s()
    while time.process_time() < cpu_s + 0.2:
        gc.collect()
    assert watch.work_s() - work_s < 0.1


EXPORTS = Fleet(workers=1, pool_size=0, cores=8, clients=40, query_s=3.0, path="/export", length_s=2.0, ramp_s=0.12)
EARLY_PAUSES = (6, 7, 10)  # the seeds of pauses that begin before the flood has shown its size


def exports_started_at_once(pauses, seed):
    outcome = run_fleet(replace(EXPORTS, pauses=pauses), seed)
    return sum(path == "/export" and at_s + wait_s < 1.0 for at_s, path, wait_s in outcome.waits_s)


@pytest.mark.slow
@pytest.mark.parametrize("pauses", ["collections", "cpu-limit"])
def test_a_pause_at_the_start_of_a_flood_lets_no_more_of_it_in(pauses):
    assert max(exports_started_at_once(pauses, seed) for seed in EARLY_PAUSES) <= 12


@pytest.mark.slow
def test_control_without_the_watch_it_does(monkeypatch):
    monkeypatch.setattr(fleets, "let_notice_pauses", lambda provider: None)
    assert min(exports_started_at_once("collections", seed) for seed in EARLY_PAUSES) > 20
