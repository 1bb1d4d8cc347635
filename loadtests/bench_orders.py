"""10,000 jobs under 500 order keys at 200 calls a second take at most 1.2 times as long as without order.

A tenth of the calls is answered 503, and one of three workers is killed every ten seconds. The jobs of the keys are
submitted mixed, or key after key. The run without order is the control: there jobs overtake each other.

    python -m loadtests.bench_orders
"""

from __future__ import annotations

import asyncio
import json
import logging
import random
import sys
import time
from collections import defaultdict
from typing import Final

from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.testing import redis_server
from tests.outbound.apis import api

from .harness.workers import Workers

__all__ = ["main"]

_KEYS: Final = 500
_EACH: Final = 20
_MOST: Final = 1.2
_KILLED_S: Final = 10.0


def _measure(url: str, *, is_ordered: bool, is_mixed: bool) -> dict[str, float]:
    chance, called, served = random.Random(1), defaultdict(list), set()

    async def answer(request: web.Request) -> web.Response:
        key, number = map(int, request.path.split("/")[1:])
        # Out of order: the one before it was not served yet, or one after it was called.
        called[key].append((number and (key, number - 1) not in served) or (key, number + 1) in served)
        await asyncio.sleep(0.02)
        if chance.random() < 0.1:
            return web.Response(status=503)
        served.add((key, number))
        return web.Response()

    options = {"store": url, "namespace": f"n{time.monotonic_ns()}", "plaintext": True, "rps": 200}
    pairs = sorted(((key, number) for key in range(_KEYS) for number in range(_EACH)), key=lambda pair: pair[is_mixed])
    with api() as destination, Workers(3, **options) as workers, EZThrottle(**options, idle=True) as client:
        destination.always = answer
        began = killed_at = time.monotonic()
        for start in range(0, len(pairs), 500):
            client.submit_many(
                {
                    "url": f"{destination.url}/{key}/{number}",
                    "method": "POST",
                    "headers": {"Authorization": "Bearer key"},
                    "idempotent_key": f"{key}/{number}",
                    "order_key": str(key) if is_ordered else None,
                    "max_retries": -1,
                }
                for key, number in pairs[start : start + 500]
            )
        while client.waiting and time.monotonic() < began + 300:
            if time.monotonic() > killed_at + _KILLED_S:
                killed_at = time.monotonic()
                workers.kill(workers.numbers[0])
                workers.start()
            time.sleep(0.05)
        took_s = time.monotonic() - began
    return {"seconds": round(took_s, 1), "served": len(served), "keys_out_of_order": sum(map(any, called.values()))}


def main() -> int:
    """The command line; returns 0 when every bound holds."""
    logging.disable(logging.WARNING)
    with redis_server() as server:
        control = _measure(server.url, is_ordered=False, is_mixed=False)
        runs = {
            name: _measure(server.url, is_ordered=True, is_mixed=is_mixed)
            for name, is_mixed in (("mixed", True), ("key after key", False))
        }
    print(f"without order: {control}")
    for name, run in runs.items():
        run["ratio"] = round(run["seconds"] / control["seconds"], 2)
        print(f"{name}: {run}")
    holds = (
        run["ratio"] <= _MOST and run["served"] == _KEYS * _EACH and not run["keys_out_of_order"]
        for run in runs.values()
    )
    ok = all(holds) and control["keys_out_of_order"] > 0
    print("RESULT", json.dumps({"ok": ok, **runs, "control": control}))
    return 0 if ok else 1


if __name__ == "__main__":
    sys.exit(main())
