"""The alert rules and the dashboard ask for metrics that exist, with labels that they have."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml
from click.testing import CliRunner
from prometheus_client import CollectorRegistry, generate_latest

from ezthrottle_provider.cli import main
from ezthrottle_provider.instrumentation import LimiterFailed
from ezthrottle_provider.metrics import PrometheusHook
from ezthrottle_provider.outbound.jobs.results import DestinationStatus
from ezthrottle_provider.outbound.metrics import OutboundCollector
from tests.monitor.worlds import World


@pytest.fixture(scope="module")
def exposed() -> dict[str, set[str]]:
    """The labels of each series that a busy provider and engine expose."""
    world = World(slots=2, max_queue=5)
    hook = PrometheusHook(
        snapshot=world.provider.snapshot,
        sharing=lambda: SimpleNamespace(alone=False, processes=2, exchanges=1, calls=1),
    )
    world.provider.hooks.add(hook)
    world.client("anna", pause_s=0.0, connections=30)
    world.run(2.0)
    world.provider.report(LimiterFailed(at=0.0, where="enter", error="KeyError"))
    destination = DestinationStatus(
        destination="https://api.example.com", waiting=1, in_flight=1, rps=1.0, calls={"2xx": 1}, routes={}
    )
    registry = CollectorRegistry()
    registry.register(OutboundCollector(SimpleNamespace(destinations=lambda: [destination])))  # type: ignore[arg-type]
    text = (hook.render()[0] + generate_latest(registry)).decode()
    found: dict[str, set[str]] = {}
    for name, labels in re.findall(r"^(\w+)(?:\{(.*)\})? ", text, flags=re.MULTILINE):
        found.setdefault(name, set()).update(re.findall(r"(\w+)=", labels))
    return found


def printed(option: str) -> str:
    result = CliRunner().invoke(main, ["metrics", option])
    assert 0 == result.exit_code
    return result.output


RULES = yaml.safe_load(printed("--alerts"))["groups"][0]["rules"]
PANELS = json.loads(printed("--grafana"))["panels"]


def expressions() -> list[str]:
    return sorted({rule["expr"] for rule in RULES} | {one["expr"] for panel in PANELS for one in panel["targets"]})


@pytest.mark.parametrize("expression", expressions())
def test_each_expression_asks_for_series_and_labels_that_exist(exposed: dict[str, set[str]], expression: str) -> None:
    names = set(re.findall(r"ezthrottle_\w+", expression))
    assert names <= exposed.keys(), names - exposed.keys()
    asked = {label for group in re.findall(r"by \(([^)]*)\)", expression) for label in group.split(", ")}
    asked |= set(re.findall(r'(\w+)(?:=|!=|=~)"', expression))
    assert set() == asked - {"job", "instance"} - set().union(*(exposed[name] for name in names))


def test_the_age_of_the_oldest_waiting_request_is_exposed() -> None:
    world = World(slots=1)
    hook = PrometheusHook(snapshot=world.provider.snapshot)
    world.service = lambda route, running: 60.0
    world.client("anna", pause_s=0.0, connections=2)
    world.run(3.0)
    [value] = re.findall(r"^ezthrottle_inbound_oldest_wait_seconds (\S+)", hook.render()[0].decode(), re.MULTILINE)
    assert 3.0 == pytest.approx(float(value), abs=0.1)


def test_the_dashboard_is_one_that_grafana_imports() -> None:
    board: Any = json.loads(printed("--grafana"))
    places = [panel["gridPos"] for panel in board["panels"]]
    assert len(PANELS) == len({(place["x"], place["y"]) for place in places})
    assert all(place["x"] + place["w"] <= 24 for place in places)
    assert "${DS_PROMETHEUS}" == board["panels"][0]["datasource"]["uid"]


def test_each_rule_is_whole() -> None:
    assert all({"alert", "expr", "for", "labels", "annotations"} == rule.keys() for rule in RULES)


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed (Debian: prometheus)")
def test_prometheus_accepts_the_rules_and_fires_them(tmp_path: Path) -> None:
    (tmp_path / "rules.yml").write_text(printed("--alerts"))
    labels = '{job="shop",instance="a"}'
    (tmp_path / "tests.yml").write_text(
        json.dumps(
            {
                "rule_files": ["rules.yml"],
                "tests": [
                    {
                        "interval": "1m",
                        "input_series": [
                            {"series": f"ezthrottle_inbound_oldest_wait_seconds{labels}", "values": "0 0 9 9 9 9 9 0 0"}
                        ],
                        "alert_rule_test": [
                            {"eval_time": "1m", "alertname": "EzthrottleRequestsWaitLong", "exp_alerts": []},
                            {
                                "eval_time": "5m",
                                "alertname": "EzthrottleRequestsWaitLong",
                                "exp_alerts": [
                                    {
                                        "exp_labels": {"severity": "critical", "job": "shop", "instance": "a"},
                                        "exp_annotations": {
                                            "summary": "The oldest request in the queue has waited for 9s",
                                            "description": RULES[0]["annotations"]["description"],
                                        },
                                    }
                                ],
                            },
                        ],
                    }
                ],
            }
        )
    )
    checked = subprocess.run(
        ["promtool", "test", "rules", "tests.yml"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert 0 == checked.returncode, checked.stdout + checked.stderr
    checked = subprocess.run(
        ["promtool", "check", "rules", "rules.yml"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert 0 == checked.returncode, checked.stdout + checked.stderr
