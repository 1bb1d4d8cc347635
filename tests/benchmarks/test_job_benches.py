"""What is promised of jobs, as the short versions of these benchmarks and fault runs measure it.

``bench_jobs`` is tried without its peers, which are installed by whoever runs it: each leg of ours, and that a leg in
which something is missing has no figure.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from loadtests import bench_job_growth, bench_lists, chaos_jobs, chaos_reloads, chaos_servers, chaos_store
from loadtests.harness.peers.destination import Destination
from loadtests.harness.peers.legs import Legs, best
from loadtests.harness.reports import Report

pytestmark = [pytest.mark.slow, pytest.mark.promise]


@pytest.fixture(scope="module")
def legs() -> Iterator[Legs]:
    with Destination() as destination:
        yield Legs(destination, Path(sys.executable))


@pytest.mark.parametrize("what", ["done", "done-singly", "done-unsafe", "accepts", "accepts-batches"])
def test_each_leg_of_ours_has_a_figure(legs: Legs, what: str) -> None:
    assert legs.ours(what, 100, 4) > 0


def test_a_leg_that_fails_has_no_figure_and_no_peer_is_the_best_then(legs: Legs) -> None:
    # This interpreter has no huey.
    assert math.isnan(legs.peer("huey", "accepts", 10, 1))
    assert math.isnan(best([3.0, math.nan, 5.0]))


def test_a_dispatch_costs_the_store_no_more_with_many_jobs() -> None:
    report = bench_job_growth.measure(bench_job_growth.QUICK)
    assert report.ok, report.checks


def test_the_fault_run_says_what_it_found_in_its_last_line(capsys: pytest.CaptureFixture[str]) -> None:
    code = chaos_jobs.measure(chaos_jobs.Plan(kills=3)).show()
    result = json.loads(capsys.readouterr().out.splitlines()[-1].removeprefix("RESULT "))
    assert (result["ok"], result["jobs_lost"], result["results_lost"], code) == (True, 0, 0, 0)
    assert result["control_lost"] > 0


@pytest.mark.parametrize(
    "run",
    [lambda: chaos_store.measure(chaos_store.Plan(runs=10)), lambda: chaos_servers.measure(chaos_servers.QUICK)],
    ids=["a full disk and kills", "faults of servers and their store"],
)
def test_nothing_is_lost(run: Callable[[], Report]) -> None:
    assert run().show() == 0


@pytest.mark.timed
def test_a_list_costs_no_more_in_a_large_store() -> None:
    assert bench_lists.measure(bench_lists.QUICK).show() == 0


def test_reloads_of_gunicorn_harm_no_request_and_no_job() -> None:
    assert 0 == chaos_reloads.measure(chaos_reloads.QUICK).show()
