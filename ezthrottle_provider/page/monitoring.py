"""Alert rules for Prometheus and a dashboard for Grafana, from one list of the questions that they answer."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, Final

__all__ = ["ALERTS", "PANELS", "Alert", "Panel", "alerts", "dashboard"]


@dataclass(frozen=True, slots=True)
class Alert:
    """A condition that holds for ``minutes`` before somebody is told. ``pages``: at night too."""

    name: str
    expression: str
    minutes: int
    summary: str
    advice: str
    pages: bool = False


@dataclass(frozen=True, slots=True)
class Panel:
    """A diagram: expressions with the legend of their series; ``width`` of 24 columns."""

    title: str
    queries: tuple[tuple[str, str], ...]
    unit: str = "short"
    width: int = 12
    stacked: bool = False
    kind: str = "timeseries"


ALERTS: Final = (
    Alert(
        "EzthrottleRequestsWaitLong",
        "max by (job, instance) (ezthrottle_inbound_oldest_wait_seconds) > 5",
        2,
        "The oldest request in the queue has waited for {{ $value | humanizeDuration }}",
        "Open the live page, or run `ezthrottle status`: the first sentence says who waits, and why.",
        pages=True,
    ),
    Alert(
        "EzthrottleRefusesVerifiedRequests",
        'sum by (job) (rate(ezthrottle_inbound_requests_total{outcome="refused",tier!="unverified"}[5m]))'
        ' / sum by (job) (rate(ezthrottle_inbound_requests_total{tier!="unverified"}[5m])) > 0.05',
        5,
        "{{ $value | humanizePercentage }} of the requests of verified customers are refused",
        "ezthrottle_inbound_refused_total has the reasons; the live page has the customers.",
    ),
    Alert(
        "EzthrottleSlotsAreFull",
        "sum by (job, pool) (ezthrottle_inbound_waiting) > 0"
        " and sum by (job, pool) (ezthrottle_inbound_in_flight) >= sum by (job, pool) (ezthrottle_inbound_slots)",
        15,
        "Requests have waited for 15 minutes, as the pool {{ $labels.pool }} runs as many as it may",
        "If max_concurrent is set, raise it while the database and the CPU have room. Else make faster what requests "
        "share, or start more of it.",
    ),
    Alert(
        "EzthrottleLimiterFails",
        "sum by (job, where) (increase(ezthrottle_inbound_limiter_failures_total[10m])) > 0",
        0,
        "The limiter failed at the step {{ $labels.where }} and let requests pass",
        "The log has the error, from the logger ezthrottle_provider.",
    ),
    Alert(
        "EzthrottleResolverFails",
        "sum by (job) (increase(ezthrottle_inbound_resolver_failures_total[5m])) > 5",
        5,
        "The function that verifies API keys fails",
        "Callers count as last known, or as unverified. The log has the error.",
        pages=True,
    ),
    Alert(
        "EzthrottleSharingLost",
        "min by (job, instance) (ezthrottle_inbound_sharing) == 0",
        2,
        "A process cannot reach Redis, and uses its part of the shared limits",
        "The log of the process and `ezthrottle status` name the cause. No request fails because of it.",
    ),
    Alert(
        "EzthrottleDestinationFails",
        'sum by (job, destination) (rate(ezthrottle_outbound_calls_total{answer=~"5xx|none"}[5m]))'
        " / sum by (job, destination) (rate(ezthrottle_outbound_calls_total[5m])) > 0.5",
        5,
        "{{ $value | humanizePercentage }} of the calls to {{ $labels.destination }} fail",
        "The jobs are kept, and repeated where that is safe.",
    ),
)

PANELS: Final = (
    Panel("Oldest waiting request", (("max(ezthrottle_inbound_oldest_wait_seconds)", "oldest"),), "s", 6, kind="stat"),
    Panel("Waiting", (("sum(ezthrottle_inbound_waiting)", "waiting"),), "short", 6, kind="stat"),
    Panel("Running", (("sum(ezthrottle_inbound_in_flight)", "running"),), "short", 6, kind="stat"),
    Panel(
        "Refused",
        (('sum(rate(ezthrottle_inbound_requests_total{outcome="refused"}[$__rate_interval]))', "refused"),),
        "reqps",
        6,
        kind="stat",
    ),
    Panel(
        "Requests that run and wait",
        (
            ("sum(ezthrottle_inbound_in_flight)", "running"),
            ("sum(ezthrottle_inbound_waiting)", "waiting"),
            ("sum(ezthrottle_inbound_slots < Inf)", "slots"),
        ),
    ),
    Panel(
        "Cost by customer",
        (("sum by (customer) (rate(ezthrottle_inbound_customer_cost_total[$__rate_interval]))", "{{customer}}"),),
        stacked=True,
    ),
    Panel(
        "Wait of admitted requests",
        tuple(
            (
                f"histogram_quantile({quantile}, "
                "sum by (le) (rate(ezthrottle_inbound_wait_seconds_bucket[$__rate_interval])))",
                legend,
            )
            for quantile, legend in ((0.5, "half"), (0.95, "95 %"), (0.99, "99 %"))
        ),
        "s",
    ),
    Panel("Waiting by customer", (("sum by (customer) (ezthrottle_inbound_customer_waiting)", "{{customer}}"),)),
    Panel(
        "Refusals by limit",
        (
            (
                'sum by (reason) (rate(ezthrottle_inbound_refused_total{enforced="true"}[$__rate_interval]))',
                "{{reason}}",
            ),
        ),
        "reqps",
    ),
    Panel(
        "Outbound calls by answer",
        (("sum by (answer) (rate(ezthrottle_outbound_calls_total[$__rate_interval]))", "{{answer}}"),),
        "reqps",
    ),
    Panel("Outbound jobs that wait", (("sum by (destination) (ezthrottle_outbound_waiting)", "{{destination}}"),)),
    Panel("Processes that share", (("max(ezthrottle_inbound_sharing_processes)", "processes"),)),
)


def alerts() -> str:
    """Return the rules as a file for Prometheus. JSON strings are YAML strings."""
    lines = ["groups:", "  - name: ezthrottle", "    rules:"]
    for alert in ALERTS:
        lines += [
            f"      - alert: {alert.name}",
            f"        expr: {json.dumps(alert.expression)}",
            f"        for: {alert.minutes}m",
            "        labels:",
            f"          severity: {'critical' if alert.pages else 'warning'}",
            "        annotations:",
            f"          summary: {json.dumps(alert.summary)}",
            f"          description: {json.dumps(alert.advice)}",
        ]
    return "\n".join(lines)


def dashboard() -> str:
    """Return the dashboard as JSON; it asks for the data source when it is imported."""
    panels: list[dict[str, Any]] = []
    x = y = height = 0
    for number, panel in enumerate(PANELS, start=1):
        if x + panel.width > 24:
            x, y = 0, y + height
        height = 4 if panel.kind == "stat" else 8
        panels.append(_panel(number, panel, {"x": x, "y": y, "w": panel.width, "h": height}))
        x += panel.width
    source = {"name": "DS_PROMETHEUS", "label": "Prometheus", "type": "datasource", "pluginId": "prometheus"}
    return json.dumps(
        {
            "__inputs": [{**source, "pluginName": "Prometheus"}],
            "title": "Fair queue",
            "uid": "ezthrottle",
            "tags": ["ezthrottle"],
            "schemaVersion": 39,
            "editable": True,
            "refresh": "10s",
            "time": {"from": "now-1h", "to": "now"},
            "panels": panels,
        },
        indent=2,
    )


def _panel(number: int, panel: Panel, place: dict[str, int]) -> dict[str, Any]:
    source = {"type": "prometheus", "uid": "${DS_PROMETHEUS}"}
    custom: dict[str, Any] = {"fillOpacity": 30 if panel.stacked else 8, "showPoints": "never"}
    if panel.stacked:
        custom["stacking"] = {"mode": "normal"}
    return {
        "id": number,
        "type": panel.kind,
        "title": panel.title,
        "datasource": source,
        "gridPos": place,
        "fieldConfig": {
            "defaults": {"unit": panel.unit, "min": 0, **({} if panel.kind == "stat" else {"custom": custom})},
            "overrides": [],
        },
        "targets": [
            {"refId": chr(ord("A") + index), "datasource": source, "expr": expression, "legendFormat": legend}
            for index, (expression, legend) in enumerate(panel.queries)
        ],
    }
