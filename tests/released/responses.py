"""The responses of a protected API: their headers, the fields of a refusal, and the logger that reports it."""

import logging
from typing import Any, Final

from flask import Flask
from flask.testing import FlaskClient
from werkzeug.test import TestResponse

from tests.released.names import describe_class

__all__ = ["describe_responses"]

FAMILIES: Final = ("ezthrottle", "ratelimit", "x-ratelimit", "aqueduct")
_FROM_FLASK: Final = frozenset({"content-length", "content-type"})


def describe_responses() -> dict[str, dict[str, Any]]:
    """Send one request within the quota and one above it, for each family of headers."""
    from ezthrottle_provider.testing import FakeClock
    from flask_ezthrottle import FairQueue

    headers: dict[str, Any] = {}
    limits: dict[str, Any] = {}
    errors: list[Any] = []

    def handle(error: Any) -> Any:
        errors.append(error)
        return error.response

    root = logging.getLogger()
    records = _Records()
    root.addHandler(records)
    root.setLevel(logging.INFO)
    for family in FAMILIES:
        app = Flask("surface")
        app.register_error_handler(429, handle)
        tiers = {"default": {"quota": "1/day"}}
        queue = FairQueue(app, clock=FakeClock(), trust_keys=True, headers=[family], tiers=tiers)
        client = app.test_client()
        headers[f"response with {family}"] = {"headers": _names(_get(client))}
        refusal = _get(client)
        assert 429 == refusal.status_code
        assert refusal.json is not None
        headers[f"refusal with {family}"] = {"headers": _names(refusal), "fields": sorted(refusal.json)}
        limits[refusal.json["limit"]] = {}
        queue.provider_of(app).close()
    root.removeHandler(records)
    root.setLevel(logging.WARNING)
    return {
        "headers": headers,
        "limits": limits,
        "loggers": {name: {} for name in sorted(records.loggers)},
        "objects": {"QueueFull.refusal": describe_class(type(errors[0].refusal))},
    }


def _get(client: FlaskClient) -> TestResponse:
    return client.get("/", headers={"x-api-key": "acme"})


def _names(response: TestResponse) -> list[str]:
    return sorted({name.lower() for name, _ in response.headers} - _FROM_FLASK)


class _Records(logging.Handler):
    """Collects the names of the loggers that are used."""

    def __init__(self) -> None:
        super().__init__()
        self.loggers: set[str] = set()

    def emit(self, record: logging.LogRecord) -> None:
        self.loggers.add(record.name)
