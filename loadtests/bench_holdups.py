"""One of thirty is refused for ten minutes, or hangs: the others take at most 1.1 times as long as without that.

The API has no row in the table. The thirty are recipients in a body, tenants in a header, models, or receivers of
webhooks at one host; each has ten calls, at 100 a second. They are jobs in a file, jobs of five workers in a Redis, or
calls of thirty threads with httpx. In the control the config says that a refusal is about the whole key.

    python -m loadtests.bench_holdups
"""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Any

import httpx
from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.testing import redis_server
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.outbound.apis import api

__all__ = ["FULL", "Plan", "measure"]

_WHO, _EACH, _BAD, _RPS = 30, 10, 7, 100
_MOST, _GIVEN_UP_S = 1.1, 6.0
_KINDS: dict[str, Callable[[str, str], dict[str, Any]]] = {
    "recipients": lambda url, who: {"body": json.dumps({"to": who})},
    "tenants": lambda url, who: {"headers": {"X-Tenant-Id": who}},
    "models": lambda url, who: {"body": json.dumps({"model": who})},
    "receivers": lambda url, who: {"webhook_url": f"{url}/hooks/{who}"},
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Which kinds of thirty."""

    kinds: tuple[str, ...] = field(metadata={"choices": list(_KINDS)})


FULL = Plan(kinds=tuple(_KINDS))


def measure(plan: Plan) -> Report:
    """Run each kind in each way, with each trouble."""
    report = Report("The time of the others ÷ that without the trouble")
    logging.disable(logging.WARNING)
    with redis_server() as server:
        for way, store in (("file", ""), ("Redis", server.url), ("httpx", None)):
            for kind in [kind for kind in plan.kinds if store is not None or kind != "receivers"]:
                alone_s = _took_s(store, kind, "serves")
                for trouble in ("refuses", "hangs"):
                    ratio = round(_took_s(store, kind, trouble) / alone_s, 2)
                    report.at_most(f"{way}, {kind}, {trouble}", ratio, _MOST)
    rows = {"ours": {"hosts": ["127.0.0.1"], "about": "key"}}
    control = round(_took_s("", "recipients", "refuses", apis=rows) / _took_s("", "recipients", "serves"), 2)
    report.above("control", control, _MOST)
    return report


def _took_s(store: str | None, kind: str, trouble: str, **options: Any) -> float:
    """Return the seconds from the first call until the others have had their last."""
    served: list[float] = []
    over = threading.Event()

    async def answer(request: web.Request) -> web.Response:
        if kind == "receivers" and not request.path.startswith("/hooks"):
            return web.Response()
        if f"who-{_BAD}-" not in f"{request.path} {request.headers.get('X-Tenant-Id')} {await request.text()}":
            served.append(time.monotonic())
        elif trouble == "refuses":
            return web.Response(status=429, headers={"Retry-After": "600"})
        elif trouble == "hangs":
            await asyncio.to_thread(over.wait)
        return web.Response()

    with ExitStack() as stack:
        mock = stack.enter_context(api())
        mock.always = answer
        key = {"Authorization": f"Bearer {secrets.token_hex(8)}"}
        made = [_KINDS[kind](mock.url, f"who-{who}-") for _ in range(_EACH) for who in range(_WHO)]
        jobs = [{**one, "url": mock.url, "method": "POST", "headers": key | one.get("headers", {})} for one in made]
        if store is None:
            client = stack.enter_context(httpx.Client(transport=EZThrottleTransport(rps=_RPS), timeout=_GIVEN_UP_S))
            threads = stack.enter_context(ThreadPoolExecutor(_WHO))
            for job in jobs:
                threads.submit(_call, client, job)
        else:
            options |= {"allow_private": True, "rps": _RPS, "plaintext": True, "namespace": secrets.token_hex(4)}
            place = store or f"sqlite:///{stack.enter_context(tempfile.TemporaryDirectory())}/jobs.db"
            engines = [stack.enter_context(EZThrottle(store=place, **options)) for _ in range(5 if store else 1)]
            engines[0].submit_many(jobs)
        give_up_at = time.monotonic() + _GIVEN_UP_S
        while len(served) < (_WHO - 1) * _EACH and time.monotonic() < give_up_at:
            time.sleep(0.01)
        took_s = time.monotonic() - mock.calls[0].at
        over.set()
    return took_s


def _call(client: httpx.Client, job: dict[str, Any]) -> None:
    with suppress(httpx.TimeoutException):
        client.post(job["url"], headers=job["headers"], content=job.get("body"))


if __name__ == "__main__":
    run(measure, FULL)
