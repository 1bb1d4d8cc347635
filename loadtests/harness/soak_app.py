"""An API with a small database pool, which reports the resources of its process and leaks them on request."""

import asyncio
import json
import os
import sys
import threading
from dataclasses import dataclass
from typing import Any, ClassVar, Final

import psutil
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse
from starlette.routing import Route

from ezthrottle_provider import ASGIFairQueue, Customer, Provider, set_customer
from ezthrottle_provider.inbound.identity.caller_cache import MAX_CUSTOMERS

from .servers import run

__all__ = ["LEAK", "QUICK_PATH", "SLOW_PATH", "STATE", "SoakApp"]

QUICK_PATH: Final = "/items"
SLOW_PATH: Final = "/report"
STATE: Final = "/-/state"
LEAK: Final = "/-/leak"

_SERVICE_S: Final = {QUICK_PATH: 0.002, SLOW_PATH: 0.1}
_CONNECTIONS: Final = 8
_LEAKED_BYTES: Final = 5_000  # by each request
_REQUESTS_PER_LEAKED_HANDLE: Final = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class SoakApp:
    """The app has the automatic limit, and this quota for each customer."""

    launcher: ClassVar[str] = __name__

    redis_url: str
    state_dir: str
    quota: str


class _Api:
    def __init__(self, provider: Provider) -> None:
        self._provider = provider
        self._database = asyncio.Semaphore(_CONNECTIONS)
        self._longest_queue = 0
        self._is_leaking = False
        self._leaked: list[bytes] = []

    async def query(self, request: Request) -> PlainTextResponse:
        set_customer(request, request.headers["x-api-key"].removeprefix("key-of-"))
        self._longest_queue = max(self._longest_queue, self._provider.runtime.gate.scheduler.backlog.count)
        if self._is_leaking:
            self._leak()

        async with self._database:
            await asyncio.sleep(_SERVICE_S[request.scope["path"]])
        return PlainTextResponse("ok")

    async def state(self, request: Request) -> JSONResponse:
        process = psutil.Process()
        sync_thread = self._provider.runtime.redis.thread
        assert sync_thread is not None
        state = {
            "resident MB": process.memory_info().rss / 1e6,
            "threads": process.num_threads(),
            "file descriptors": process.num_fds(),
            "Python's blocks": sys.getallocatedblocks(),
            "longest queue": self._longest_queue,
            "uses Redis": not sync_thread.state.alone,
            "CPU seconds": sum(process.cpu_times()[:2]),
        }
        self._longest_queue = 0
        return JSONResponse(state)

    async def start_leaking(self, request: Request) -> PlainTextResponse:
        self._is_leaking = True
        return PlainTextResponse("ok")

    def _leak(self) -> None:
        self._leaked.append(os.urandom(_LEAKED_BYTES))
        if len(self._leaked) % _REQUESTS_PER_LEAKED_HANDLE == 0:
            os.open(os.devnull, os.O_RDONLY)
            threading.Thread(target=threading.Event().wait, daemon=True).start()


def _make(order: dict[str, Any]) -> ASGIFairQueue:
    provider = Provider(
        redis_url=order["redis_url"],
        secret="the-secret-of-this-benchmark-only",
        state_dir=order["state_dir"],
        tiers={"default": {"quota": order["quota"]}},
        exempt=[STATE, LEAK],
    )
    # This table has a bound but no expiry, and would take an hour of the soak's traffic to reach its final size.
    for number in range(2 * MAX_CUSTOMERS):
        provider.runtime.identity.directory.remember(Customer(f"previous-{number:08}"))

    api = _Api(provider)
    routes = [Route(path, api.query) for path in _SERVICE_S]
    routes += [Route(STATE, api.state), Route(LEAK, api.start_leaking)]
    return ASGIFairQueue(Starlette(routes=routes), provider=provider)


if __name__ == "__main__":
    ordered = json.loads(sys.argv[1])
    run(ordered, lambda: _make(ordered))
