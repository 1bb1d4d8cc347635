"""Each version reads the statuses of the other, and tells one story of both."""

from __future__ import annotations

import json

import msgspec

from ezthrottle_provider.monitor.figures import Figures, UnknownKey
from ezthrottle_provider.monitor.history import ChartPoint
from ezthrottle_provider.monitor.samples import CustomerState, LatestRequests, RunningRequests
from ezthrottle_provider.sharing.cluster_status import story_of, with_all_owners
from ezthrottle_provider.sharing.process_status import FindingStatus, IdleTotals, ProcessStatus, parse_statuses
from testsupport.releases import LATEST, run, source_of

# It reads a status, and writes it as its own.
PROGRAM = """
import sys, msgspec
from ezthrottle_provider.sharing.process_status import parse_statuses
[status] = parse_statuses({"new": sys.argv[1].encode()})
print(msgspec.json.encode(msgspec.structs.replace(status, process="old")).decode())
"""


def test_a_status_with_figures_passes_through_the_latest_release() -> None:
    text = "acme has used up its quota: {} of its requests were rejected in the last minute"
    figures = Figures(
        [RunningRequests("id:acme", "GET /", 1, 1.0)],
        [LatestRequests("GET /", "", 1, 0.1)],
        {"id:acme": 1.0},
        [UnknownKey("default", "ip:10.0.0.1", "k", lately=1)],
        {"k": "id:acme"},
    )
    finding = FindingStatus("quota", "notice", text.format(3), customer="id:acme")
    new = ProcessStatus("new", 0.0, False, 2, 8, 0, 0, 0, 0, [], [], [], findings=[finding], figures=figures)
    written = run(source_of(LATEST), "-c", PROGRAM, msgspec.json.encode(new).decode())
    assert "figures" not in json.loads(written)

    [old] = parse_statuses({"old": written.encode()})
    story = story_of(with_all_owners({"new": new, "old": old}).values())
    assert [text.format(6)] == [one.text for one in story.findings()]


def test_rates_and_the_chart_pass_through_the_latest_release() -> None:
    row = CustomerState("default", "id:acme", per_s=1.0, inside_s=0.4, cost_per_s=0.4)
    added = {"chart": [ChartPoint(2, 1, 0, 0, 0.4)], "idle": [IdleTotals("default", "id:ben", 1, 0, 0.4)]}
    new = ProcessStatus("new", 0.0, False, 2, 8, 0, 0, 0, 0, [row], [], [], **added)
    written = run(source_of(LATEST), "-c", PROGRAM, msgspec.json.encode(new).decode())

    [old] = parse_statuses({"old": written.encode()})
    assert [ChartPoint(2, 1, 0, 0)] == old.chart
    assert [(2.0, 0.4, None)] == [(one.per_s, one.inside_s, one.cost_per_s) for one in story_of([new, old]).customers]
