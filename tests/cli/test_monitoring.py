"""The alert rules and the dashboard ask for metrics that exist, with labels that they have."""

import json
import math
import re
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Awaitable, Callable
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
from testsupport.dashboard.pooled_app import PooledApp
from testsupport.dashboard.simulation import MonitorSimulation

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def exposed() -> dict[str, set[str]]:
    """The labels of each series that a busy provider and engine expose."""
    simulation = MonitorSimulation(slots=2, max_queue=5)
    hook = PrometheusHook(
        snapshot=simulation.provider.snapshot,
        sharing=lambda: SimpleNamespace(alone=False, processes=2, exchanges=1, calls=1),
    )
    simulation.provider.hooks.add(hook)
    simulation.client("anna", pause_s=0.0, connections=30)
    simulation.run(2.0)
    simulation.provider.runtime.reporter.report(LimiterFailed(at=0.0, where="enter", error="KeyError"))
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
def test_each_expression_uses_existing_series_and_labels(exposed: dict[str, set[str]], expression: str) -> None:
    names = set(re.findall(r"ezthrottle_\w+", expression))
    assert names <= exposed.keys(), names - exposed.keys()
    labels = {label for group in re.findall(r"by \(([^)]*)\)", expression) for label in group.split(", ")}
    labels |= set(re.findall(r'(\w+)(?:=|!=|=~)"', expression))
    assert set() == labels - {"job", "instance"} - set().union(*(exposed[name] for name in names))


def test_the_age_of_the_oldest_waiting_request_is_exposed() -> None:
    simulation = MonitorSimulation(slots=1)
    hook = PrometheusHook(snapshot=simulation.provider.snapshot)
    simulation.service = lambda route, running: 60.0
    simulation.client("anna", pause_s=0.0, connections=2)
    simulation.run(3.0)
    [value] = re.findall(r"^ezthrottle_inbound_oldest_wait_seconds (\S+)", hook.render()[0].decode(), re.MULTILINE)
    assert 3.0 == pytest.approx(float(value), abs=0.1)


def test_the_grafana_dashboard_has_a_valid_layout_and_datasource() -> None:
    board: Any = json.loads(printed("--grafana"))
    places = [panel["gridPos"] for panel in board["panels"]]
    assert len(PANELS) == len({(place["x"], place["y"]) for place in places})
    assert all(place["x"] + place["w"] <= 24 for place in places)
    assert "${DS_PROMETHEUS}" == board["panels"][0]["datasource"]["uid"]


def test_each_alert_rule_has_all_fields() -> None:
    assert all({"alert", "expr", "for", "labels", "annotations"} == rule.keys() for rule in RULES)


def signals_of(simulation: MonitorSimulation) -> tuple[float, float]:
    """Simulate half a minute; return the longest wait and the rejections that the critical alerts would see."""
    hook = PrometheusHook(snapshot=simulation.provider.snapshot)
    simulation.provider.hooks.add(hook)
    waits = []
    for _ in range(15):
        simulation.run(2.0)
        waits.append(simulation.provider.snapshot().within_share_wait_s)
    return max(waits), hook.registry.get_sample_value("ezthrottle_inbound_refused_within_share_total") or 0.0


@pytest.mark.parametrize(
    ("options", "name", "limits"),
    [
        ({}, "flood", {}),
        pytest.param({"slots": None}, "flood", {}, marks=pytest.mark.extended),
        ({"max_wait": 1.0, "max_queue_total": 20}, "flood", {}),
        ({}, "ip:192.0.2.7", {}),
        ({"max_wait": 2.0}, "flood", {"rps": 0.2}),
        ({}, "flood", {"max_concurrent": 1}),
    ],
)
def test_a_contained_flood_triggers_no_critical_alert(options: Any, name: str, limits: Any) -> None:
    simulation = MonitorSimulation(**{"slots": 4, **options})
    simulation.service = lambda route, running: 0.1
    simulation.client("anna", pause_s=0.5)
    simulation.client(name, pause_s=0.0, connections=30, **limits)
    wait_s, rejections = signals_of(simulation)
    assert wait_s < 0.5
    assert 0 == rejections


@pytest.mark.parametrize(("name", "is_seen"), [("anna", True), ("ip:192.0.2.7", False)])
def test_critical_alerts_see_the_waits_of_verified_customers_only(name: str, is_seen: bool) -> None:
    simulation = MonitorSimulation(slots=2, max_wait=3.0)
    simulation.service = lambda route, running: 20.0 if route == "/slow" else 0.1
    simulation.client("flood", pause_s=0.0, connections=20, route="/slow")
    simulation.client(name, pause_s=0.5)
    wait_s, rejections = signals_of(simulation)
    assert (is_seen, is_seen) == (wait_s > 1.0, rejections > 0)


FLOOD = {
    "oldest_wait_seconds{}": "9x80",
    "waiting{}": "300x80",
    "in_flight{}": "4x80",
    "slots{}": "4x80",
    'requests_total{outcome="refused",tier="free"}': "0+500x80",
    "within_share_wait_seconds{}": "0.1x80",
    "refused_within_share_total{}": "0x80",
}
INFO = {"EzthrottleSlotsAreFull": "info", "EzthrottleRefusesVerifiedRequests": "info"}


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed (Debian: prometheus)")
@pytest.mark.parametrize(
    ("series", "at", "firing"),
    [
        (FLOOD, "19m", INFO),
        (
            FLOOD | {"within_share_wait_seconds{}": "0 3 " * 40},
            "19m",
            INFO | {"EzthrottleRequestsWaitLong": "critical"},
        ),
        (
            FLOOD | {"refused_within_share_total{}": "0+1x80"},
            "19m",
            INFO | {"EzthrottleRefusesWithinShare": "critical"},
        ),
        ({"within_share_wait_seconds{}": "0 9 0x20", "refused_within_share_total{}": "0 5x20"}, "135s", {}),
        ({'requests_total{outcome="refused",tier="unverified"}': "0+500x80"}, "19m", {}),
    ],
    ids=["contained flood", "others wait", "others are rejected", "one bad moment", "scanner"],
)
def test_prometheus_pages_only_when_other_customers_are_affected(
    series: dict[str, str], at: str, firing: dict[str, str], tmp_path: Path
) -> None:
    check_alerts(series, at, firing, tmp_path)


async def victim_at_a_full_pool(app: PooledApp) -> None:
    for name in ("acme", "globex", "initech", "umbrella", "anna"):
        await app.send(name)


async def flood_at_the_reserve(app: PooledApp) -> None:
    await app.send("ben", 20)
    await app.send("anna")


async def flood_that_fills_the_pool(app: PooledApp) -> None:
    for name in ("acme", "globex", "initech", *["ben"] * 20):
        await app.send(name)


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed (Debian: prometheus)")
@pytest.mark.parametrize(
    ("traffic", "firing"),
    [
        (victim_at_a_full_pool, {"EzthrottleRequestsWaitLong": "critical"}),
        (flood_at_the_reserve, {}),
        (flood_that_fills_the_pool, {}),
    ],
)
async def test_prometheus_pages_for_a_victim_at_a_pool_but_not_for_a_flood_that_waits_there(
    traffic: Callable[[PooledApp], Awaitable[None]], firing: dict[str, str], tmp_path: Path, state_dir: Path
) -> None:
    values: defaultdict[str, list[float]] = defaultdict(list)
    async with PooledApp(size=4) as app:
        hook = PrometheusHook(snapshot=app.provider.snapshot)
        await traffic(app)
        for _ in range(14):
            app.clock.advance(15.0)
            for name, value in re.findall(r"^ezthrottle_inbound_(.+) (\S+)$", hook.render()[0].decode(), re.MULTILINE):
                values[name].append(float(value))

    assert min(values['app_pool_waiting{pool="database"}']) > 0
    finite = {name: own for name, own in values.items() if math.inf not in own}
    check_alerts({name: " ".join(map(str, own)) for name, own in finite.items()}, "3m", firing, tmp_path)


def check_alerts(series: dict[str, str], at: str, firing: dict[str, str], tmp_path: Path) -> None:
    """Let promtool check that exactly these alerts fire, given the values of scrapes every 15 s."""
    (tmp_path / "rules.yml").write_text(printed("--alerts"))
    expected = [{"labels": f'{{alertname="{name}",severity="{level}"}}', "value": 1} for name, level in firing.items()]
    query = 'count by (alertname, severity) (ALERTS{alertstate="firing"})'
    test = {
        "interval": "15s",
        "input_series": [{"series": f"ezthrottle_inbound_{name}", "values": one} for name, one in series.items()],
        "promql_expr_test": [{"expr": query, "eval_time": at, "exp_samples": expected}],
    }
    tests = {"rule_files": ["rules.yml"], "evaluation_interval": "15s", "tests": [test]}
    (tmp_path / "tests.yml").write_text(json.dumps(tests))
    for command in (["promtool", "check", "rules", "rules.yml"], ["promtool", "test", "rules", "tests.yml"]):
        checked = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert 0 == checked.returncode, checked.stdout + checked.stderr
