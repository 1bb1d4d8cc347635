"""Events to 50 receivers at one host, of which one is down, one slow and one answers 410.

The others get each of 100 events, five a second, within a second, with a signature that the library of Standard
Webhooks accepts. In the control the host may have only two calls at once.

    python -m loadtests.bench_events
"""

from __future__ import annotations

import asyncio
import base64
import logging
import secrets
import tempfile
import time
from dataclasses import dataclass
from math import inf
from typing import Any, Final

from aiohttp import web
from standardwebhooks import Webhook

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.testing import redis_server
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.outbound.apis import api

__all__ = ["FULL", "Plan", "measure"]

_RATE: Final = 5.0
_GOOD: Final = tuple(map(str, range(47)))


async def _answer(request: web.Request) -> web.Response:
    await asyncio.sleep(20 * (request.path == "/slow"))
    if request.path == "/down" and request.transport is not None:
        request.transport.abort()
    return web.Response(status=410 if request.path == "/gone" else 200)


def _longest_s(plan: Plan, store: str, **options: Any) -> float:
    """Return the longest time that a good receiver has waited for an event."""
    keys = {
        name: "whsec_" + base64.b64encode(secrets.token_bytes(32)).decode() for name in ("down", "slow", "gone", *_GOOD)
    }
    with api() as host, EZThrottle(store=store, plaintext=True, allow_private=True, grace=0, **options) as client:
        host.always = _answer
        receivers = [{"url": f"{host.url}/{name}", "secret": secret} for name, secret in keys.items()]
        began = time.monotonic()
        for number in range(plan.events):
            client.send_event(receivers, "tick", time.monotonic(), idempotent_key=str(number))
            time.sleep(max(0.0, began + (number + 1) / _RATE - time.monotonic()))
        time.sleep(1.0)
    good = [call for call in host.calls if call.path[1:] in _GOOD]
    waits = [call.at - Webhook(keys[call.path[1:]]).verify(call.body, dict(call.headers))["data"] for call in good]
    return round(max(waits), 3) if len(waits) == plan.events * len(_GOOD) else inf


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many events each receiver gets."""

    events: int


FULL = Plan(events=100)


def measure(plan: Plan) -> Report:
    """Send them from a file and from Redis, and with two calls at once."""
    report = Report("The longest wait of a good receiver, in seconds")
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as folder, redis_server() as server:
        report.at_most("file", _longest_s(plan, f"sqlite:///{folder}/jobs.db"), 1.0)
        report.at_most("Redis", _longest_s(plan, server.url), 1.0)
        few = {"127.0.0.1": {"max_concurrent_total": 2}}
        report.above("control", _longest_s(plan, f"sqlite:///{folder}/control.db", destinations=few), 1.0)
    return report


if __name__ == "__main__":
    run(measure, FULL)
