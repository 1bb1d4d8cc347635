"""What a log does not show gives no verdict, but a reason; the same requests in a better log are the control."""

import json
from heapq import heapreplace
from random import Random
from typing import NamedTuple

import pytest

from ezthrottle_provider.replay.log_reader import ReadOptions, read_logs
from ezthrottle_provider.replay.report import Deployment, build_report
from testsupport.replay.scenarios import EPOCH_S

pytestmark = pytest.mark.slow

SCRAPER = "192.0.2.9"


class Request(NamedTuple):
    arrived: float
    began: float  # when a thread took it
    ended: float
    ip: str


def serve(*, capacity=2, threads=2, flood_per_s=20.0, seed=1):
    """Return the requests to a service whose ``threads`` share ``capacity``, in the order of their ends."""
    random = Random(seed)
    arrivals = []
    requests = []
    for ip, per_s, at, until in [*((f"192.0.2.{n}", 2.0, 0, 70) for n in range(4)), (SCRAPER, flood_per_s, 30, 42)]:
        while (at := at + random.expovariate(per_s)) < until:
            arrivals.append((EPOCH_S + at, ip))
    free_threads = [0.0] * threads
    free_slots = [0.0] * capacity
    for arrived, ip in sorted(arrivals):
        began = max(arrived, free_threads[0])
        ended = max(began, free_slots[0]) + random.uniform(0.05, 0.15)
        heapreplace(free_threads, ended)
        heapreplace(free_slots, ended)
        requests.append(Request(arrived, began, ended, ip))
    return sorted(requests, key=lambda one: one.ended)


def line(one, **changes):
    return {"end_time": one.ended, "seconds": one.ended - one.arrived, "ip": one.ip} | changes


@pytest.fixture
def report_of(tmp_path):
    def report_of(lines):
        path = tmp_path / "access.log"
        path.write_text("\n".join(map(json.dumps, lines)))
        return build_report(read_logs([path], ReadOptions()), Deployment())

    return report_of


def test_control_a_forwarding_header_shows_the_caller_behind_a_proxy(report_of):
    assert [SCRAPER] == report_of(line(one, ip="10.0.0.1", x_forwarded_for=one.ip) for one in serve()).culprits


@pytest.mark.parametrize(
    "proxy_of",
    [
        pytest.param(lambda number, ip: "10.0.0.1", id="one"),
        pytest.param(lambda number, ip: "198.51.100.1" if number % 40 else "::1", id="one, and a health check"),
        pytest.param(lambda number, ip: f"198.51.100.{number % 30}", id="a CDN"),
        pytest.param(lambda number, ip: f"10.0.0.{int(ip[-1]) % 4}", id="each caller keeps its proxy"),
    ],
)
def test_a_proxy_is_not_taken_for_a_customer(report_of, proxy_of):
    report = report_of(line(one, ip=proxy_of(number, one.ip)) for number, one in enumerate(serve()))
    assert ("cannot tell", True) == (report.verdict, "$http_x_forwarded_for" in report.sentence)


@pytest.mark.parametrize("threads", [2, 6])
@pytest.mark.parametrize("rounded", [float, int])
def test_durations_that_lack_the_wait_for_a_worker_give_no_verdict(report_of, threads, rounded):
    requests = serve(threads=threads)
    report = report_of(line(one, end_time=rounded(one.ended), seconds=one.ended - one.began) for one in requests)
    assert ("cannot tell", True) == (report.verdict, "wait for a worker" in report.sentence)


def test_control_a_flood_that_the_workers_absorb_was_not_slow(report_of):
    assert "nothing slow" == report_of(map(line, serve(capacity=20, threads=20))).verdict


def test_whole_second_arrivals_affect_only_their_part_of_a_log(report_of):
    def coarse(shift_s, **options):
        return [
            {"start_time": int(q.arrived) + shift_s, "seconds": q.ended - q.arrived, "ip": q.ip}
            for q in serve(**options)
        ]

    assert "whole seconds" in report_of(coarse(0)).sentence
    assert [SCRAPER] == report_of([*coarse(-7200, flood_per_s=0.01), *map(line, serve())]).culprits


def test_whole_seconds_give_no_verdict_unless_a_proxy_has_written_them_in_order(report_of):
    lines = [{"msec": int(one.ended), "seconds": one.ended - one.arrived, "ip": one.ip} for one in serve()]
    assert [SCRAPER] == report_of(lines).culprits
    Random(1).shuffle(lines)
    assert "whole seconds" in report_of(lines).sentence


def test_a_log_with_few_durations_is_inconclusive(report_of):
    requests = serve()
    lines = [*(line(one, seconds=None) for one in requests[:-50]), *map(line, requests[-50:])]
    assert "cannot tell" == report_of(lines).verdict
