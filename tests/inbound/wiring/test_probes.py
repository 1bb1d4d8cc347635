"""W065 tells health probes from endpoints with similar names."""

import flask
import pytest

from flask_ezthrottle import FairQueue

PROBER = {"user-agent": "ELB-HealthChecker/2.0"}


def warnings_of(caplog, rule, url="", headers=None, status=200, **options):
    app = flask.Flask("example")
    FairQueue(app, **options)
    app.get(rule)(lambda **arguments: ("", status))
    for _ in range(3):
        app.test_client().get(url or rule, headers=headers).close()
    return [line for line in caplog.messages if line.startswith("W065")]


@pytest.mark.parametrize(
    ("rule", "headers"),
    [
        ("/api/v2/monitor/health", {}),
        ("/api/v1/utils/health-check/", {}),
        ("/actuator/health/liveness", {}),
        ("/shop/healthz", {}),
        ("/_health", {}),
        ("/ping", PROBER),
        ("/api/health", {**PROBER, "x-api-key": "key"}),
    ],
)
def test_a_probe_is_named_once_with_the_paths_that_are_exempt_already(caplog, rule, headers):
    (line,) = warnings_of(caplog, rule, headers=headers, exempt=["/static/*"])
    assert line.endswith(f'Set exempt = ["/static/*", "{rule}"].')


@pytest.mark.parametrize(
    "case",
    [
        {"rule": "/health"},
        {"rule": "/ping"},
        {"rule": "/api/healthcare"},
        {"rule": "/api/v1/health-records"},
        {"rule": "/api/health", "headers": {"authorization": "Bearer key"}},
        {"rule": "/patients/<name>/health", "url": "/patients/anna/health", "headers": PROBER},
        {"rule": "/<path:rest>", "url": "/actuator/health"},
        {"rule": "/export", "headers": PROBER},
        {"rule": "/", "url": "/actuator/health"},
        {"rule": "/api/health", "status": 401},
        {"rule": "/api/health", "exempt_defaults": False},
        {"rule": "/api/health", "routes": [{"path": "/api/health", "quota": "10/second"}]},
    ],
    ids=str,
)
def test_other_requests_and_a_probe_that_is_meant_to_queue_cause_no_warning(caplog, case):
    assert [] == warnings_of(caplog, **case)
