"""Twelve APIs with the headers, codes and bodies of real ones, which refuse, dawdle, break off and restart.

Their names are rows of the table of APIs. Each serves a POST with a number in its path once and notes it.
``served`` counts that by API and number, ``disturbed`` the calls that came although their API had asked for rest.
"""

import asyncio
import json
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Self

from aiohttp import web

__all__ = ["APIS", "Apis"]

_HTTP_DATE = "%a, %d %b %Y %H:%M:%S GMT"
_ON_THE_WAY_S = 0.25  # a call that left before its caller knew of the refusal
_LIMIT = 60  # calls a second that each API takes
_BURST = 20

Refusal = Callable[[float], tuple[int, Mapping[str, str], Any]]


@dataclass(frozen=True, slots=True)
class Kind:
    """How an API refuses a call for some seconds; ``says``: it tells for how long. ``keyed``: it knows a call again."""

    refuse: Refusal
    says: bool = True
    keyed: bool = False


def _at(wait_s: float) -> datetime:
    return datetime.fromtimestamp(time.time() + wait_s, UTC)


def _openai(wait_s: float) -> tuple[int, Mapping[str, str], Any]:
    headers = {"retry-after-ms": str(int(wait_s * 1000)), "x-ratelimit-remaining-requests": "0"}
    return 429, headers | {"x-ratelimit-reset-requests": f"{int(wait_s * 1000)}ms"}, {"error": {"type": "requests"}}


APIS: Mapping[str, Kind] = {
    "openai": Kind(_openai),
    "azure-openai": Kind(lambda s: (429, {"x-ms-retry-after-ms": str(int(s * 1000))}, {})),
    "anthropic": Kind(lambda s: (529, {}, {"error": {"type": "overloaded_error"}}), says=False),
    "gemini": Kind(lambda s: (429, {}, {"error": {"details": [{"retryDelay": f"{s:.3f}s"}]}})),
    "google": Kind(lambda s: (403, {}, {"error": {"errors": [{"reason": "userRateLimitExceeded"}]}}), says=False),
    "aws": Kind(lambda s: (400, {"x-amzn-errortype": "ThrottlingException"}, {}), says=False),
    "stripe": Kind(lambda s: (429, {"Stripe-Should-Retry": "true"}, {}), says=False, keyed=True),
    "github": Kind(
        lambda s: (403, {"x-ratelimit-remaining": "0", "x-ratelimit-reset": f"{_at(s).timestamp():.3f}"}, {})
    ),
    "monday": Kind(
        lambda s: (
            200,
            {},
            {"errors": [{"extensions": {"code": "COMPLEXITY_BUDGET_EXHAUSTED", "retry_in_seconds": s}}]},
        )
    ),
    "shopify": Kind(lambda s: (429, {"Retry-After": f"{s + 0.05:.1f}"}, {}), keyed=True),
    "discord": Kind(lambda s: (429, {"X-RateLimit-Reset-After": f"{s:.3f}", "X-RateLimit-Remaining": "0"}, {})),
    "jira": Kind(lambda s: (429, {"X-RateLimit-Reset": _at(s).isoformat(), "X-RateLimit-Remaining": "0"}, {})),
}


@dataclass(slots=True, eq=False)
class _Api:
    name: str
    kind: Kind
    chance: random.Random
    served: Counter[str] = field(default_factory=Counter)
    under_way: set[str] = field(default_factory=set)
    results: dict[str, bytes] = field(default_factory=dict)
    refusals: int = 0
    disturbed: int = 0
    disturbances: list[float] = field(default_factory=list)  # seconds after the refusal
    _full_at: float = 0.0
    _refused_at: float = 0.0
    _rests_until: float = 0.0

    async def answer(self, request: web.Request) -> web.StreamResponse:
        await request.read()
        now = time.monotonic()
        if now < self._rests_until:
            if now > self._refused_at + _ON_THE_WAY_S and self.kind.says:
                self.disturbed += 1
                self.disturbances.append(round(now - self._refused_at, 3))
            return self._refuse(self._rests_until - now)
        if (self._full_at - now) * _LIMIT > _BURST or self.chance.random() < 0.004:
            wait_s = self.chance.uniform(0.6, 2.0)
            self._refused_at = now
            self._rests_until = now + wait_s - 0.01
            return self._refuse(wait_s)
        self._full_at = max(self._full_at, now) + 1 / _LIMIT
        key = request.headers["Idempotency-Key"] if self.kind.keyed else ""
        if key and key in self.under_way:
            return web.json_response({"error": {"code": "idempotency_key_in_use"}}, status=409)
        if key not in self.results:
            if self.chance.random() < 0.01:
                _break_off(request)  # before it was served
            self.under_way.add(key)
            self.served[request.path] += 1
            await asyncio.sleep(self.chance.choice([0.0, 0.01, 0.05, 0.3]))
            self.under_way.discard(key)
            if key:
                self.results[key] = b"done"
        fate = self.chance.random()
        if fate < 0.01:
            _break_off(request)  # after it was served
        if fate < 0.015:  # a cache that did not wait for the API
            return web.Response(status=503, headers={"Retry-After": "1"}, text="Backend fetch failed")
        return web.json_response({"done": request.path})

    def _refuse(self, wait_s: float) -> web.Response:
        self.refusals += 1
        status, headers, body = self.kind.refuse(wait_s)
        return web.Response(status=status, headers=headers, text=json.dumps(body), content_type="application/json")


def _break_off(request: web.Request) -> None:
    if request.transport is not None:  # else a restart was faster
        request.transport.abort()


class Apis:
    """Runs all twelve in a thread, each at a port of its own; each is away for a second now and then."""

    def __init__(self, seed: int) -> None:
        self.all = {name: _Api(name, kind, random.Random(f"{seed} {name}")) for name, kind in APIS.items()}
        self.urls: dict[str, str] = {}
        self._loop = asyncio.new_event_loop()
        self._ready = threading.Event()
        self._thread = threading.Thread(target=self._loop.run_until_complete, args=(self._run(),))

    def __enter__(self) -> Self:
        self._thread.start()
        self._ready.wait()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._over.set)
        self._thread.join()

    async def _run(self) -> None:
        self._over = asyncio.Event()
        chance = random.Random(1)
        runners = []
        sites = []
        for name, one in self.all.items():
            app = web.Application()
            app.router.add_route("*", "/{path:.*}", one.answer)
            runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.5)
            await runner.setup()
            site = web.TCPSite(runner, "127.0.0.1", 0)
            await site.start()
            port = runner.addresses[0][1]
            self.urls[name] = f"http://127.0.0.1:{port}"
            runners.append(runner)
            sites.append((site, runner, port))
        self._ready.set()
        while not self._over.is_set():
            await asyncio.sleep(1.0)
            site, runner, port = sites.pop(chance.randrange(len(sites)))
            await site.stop()
            await asyncio.sleep(1.0)
            site = web.TCPSite(runner, "127.0.0.1", port, reuse_address=True)
            await site.start()
            sites.append((site, runner, port))
        for runner in runners:
            await runner.cleanup()
