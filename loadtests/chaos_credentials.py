"""A token expires every ten seconds under 200 waiting jobs, at five calls a second: none ends with 401.

Each of three workers keeps the token until it is refused. In the control the jobs bring the first token along.

    python -m loadtests.chaos_credentials
"""

from __future__ import annotations

import logging
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.testing import redis_server
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.outbound.apis import api

__all__ = ["FULL", "Plan", "measure"]


def _token() -> str:
    return str(int(time.time() / 10))


class _Keeper:
    """The function of an app."""

    token = ""

    def __call__(self, call: Any) -> dict[str, str]:
        if call.refused or not self.token:
            time.sleep(0.3)
            self.token = _token()
        return {"Authorization": self.token}


async def _answer(request: web.Request) -> web.Response:
    return web.Response(status=200 if request.headers["Authorization"] == _token() else 401)


def _refused(plan: Plan, store: str, workers: int, *, is_asked: bool = True) -> int:
    with api() as destination, ExitStack() as stack:
        destination.always = _answer
        for _ in range(workers):
            entry = {"127.0.0.1": {"rps": 5, "headers": _Keeper() if is_asked else None}}
            client = stack.enter_context(
                EZThrottle(store=store, plaintext=True, allow_private=True, destinations=entry)
            )
        job = {"url": destination.url, "method": "POST", "headers": {"Authorization": _token()}}
        return sum(not client.wait(receipt["job_id"], 120).ok for receipt in client.submit_many([job] * plan.jobs))


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many jobs wait; the control needs more than fifty to outlast a token."""

    jobs: int


FULL = Plan(jobs=200)


def measure(plan: Plan) -> Report:
    """Do the jobs from a file and from Redis, and with the first token alone."""
    report = Report("Jobs that failed")
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as folder, redis_server() as server:
        report.at_most("file", _refused(plan, f"sqlite:///{folder}/jobs.db", 1), 0)
        report.at_most("Redis", _refused(plan, server.url, 3), 0)
        report.above("control", _refused(plan, f"sqlite:///{folder}/control.db", 1, is_asked=False), 0)
    return report


if __name__ == "__main__":
    run(measure, FULL)
