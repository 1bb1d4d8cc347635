"""Ours at work, as ``timing`` has it of the peers: ``python -m loadtests.harness.peers.our_jobs``.

Arguments: what to do, the URL that jobs call, the file of the store, how many jobs, and a number. ``done`` prints how
many jobs per second were accepted and done, for so many users; ``done-unsafe`` the same without synchronising the disk;
``done-singly`` with one call at a time and a commit for each write. ``accepts`` prints how many were accepted from so
many callers at once, ``accepts-batches`` how many in batches of that size.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from typing import Any, Final

from ezthrottle_provider import AsyncEZThrottle, EZThrottle
from ezthrottle_provider.outbound.stores.sqlite import group_commit as commits

__all__: list[str] = []

_WARM_UP: Final = 200
_BATCH: Final = 1_000
_LOOKS_EVERY_S: Final = 0.01
_STUCK_AFTER_S: Final = 120.0


def _done(client: EZThrottle, url: str, jobs: int, users: int) -> dict[str, float]:
    _put(client, url, _WARM_UP, users)
    _await_end(client)
    begun = time.perf_counter()
    _put(client, url, jobs, users)
    accepted_s = time.perf_counter() - begun
    _await_end(client)
    done_s = time.perf_counter() - begun
    if len(client.list("completed", limit=2 * (_WARM_UP + jobs))) != _WARM_UP + jobs:
        sys.exit("not all jobs were done")
    return {"accepts": jobs / accepted_s, "done": jobs / done_s}


def _put(client: EZThrottle, url: str, jobs: int, users: int, batch: int = _BATCH) -> None:
    for first in range(0, jobs, batch):
        numbers = range(first, min(jobs, first + batch))
        client.submit_many([{"url": url, "user_id": str(number % users)} for number in numbers])


def _await_end(client: EZThrottle) -> None:
    until = time.monotonic() + _STUCK_AFTER_S
    while client.waiting:
        if time.monotonic() > until:
            sys.exit("not all jobs were done")
        time.sleep(_LOOKS_EVERY_S)
    client.cancel("nothing")  # what waits is counted before the commit; this write returns after it


def _accepts(client: EZThrottle, url: str, jobs: int) -> dict[str, float]:
    def put(jobs: int) -> None:
        for _ in range(jobs):
            client.submit_job(url=url)

    put(_WARM_UP)
    begun = time.perf_counter()
    put(jobs)
    return {"accepts": jobs / (time.perf_counter() - begun)}


async def _accepts_at_once(options: dict[str, Any], url: str, jobs: int, callers: int) -> dict[str, float]:
    async with AsyncEZThrottle(idle=True, **options) as client:

        async def put(jobs: int) -> None:
            for _ in range(jobs):
                await client.submit_job(url=url)

        await put(_WARM_UP)
        begun = time.perf_counter()
        await asyncio.gather(*(put(jobs // callers) for _ in range(callers)))
        return {"accepts": jobs // callers * callers / (time.perf_counter() - begun)}


def _batches(client: EZThrottle, url: str, jobs: int, size: int) -> dict[str, float]:
    _put(client, url, size, 1, size)
    begun = time.perf_counter()
    _put(client, url, jobs, 1, size)
    return {"accepts": jobs / (time.perf_counter() - begun)}


def _main(what: str, url: str, path: str, jobs: str, number: str) -> None:
    kind, _, how = what.partition("-")
    if how == "singly":
        commits._MAX_BATCH_SIZE = 1  # type: ignore[misc]
    options: dict[str, Any] = {"store": f"sqlite:///{path}", "allow_private": True, "rps": 1_000_000}
    if what == "accepts" and int(number) > 1:  # in one event loop, as those of the peers that have one
        print(json.dumps(asyncio.run(_accepts_at_once(options, url, int(jobs), int(number)))), flush=True)
        return
    client = EZThrottle(
        destinations={"127.0.0.1": {"max_concurrent": 1 if how == "singly" else 100}},
        idle=kind == "accepts",
        **options,
    )
    if how == "unsafe":  # nobody has written yet, so the connection is free
        client._backend.store._file.writer.execute("PRAGMA synchronous = OFF")
    if kind == "done":
        found = _done(client, url, int(jobs), int(number))
    elif how == "batches":
        found = _batches(client, url, int(jobs), int(number))
    else:
        found = _accepts(client, url, int(jobs))
    print(json.dumps(found), flush=True)
    client.close()


if __name__ == "__main__":
    try:
        import uvloop

        uvloop.install()
    except ImportError:
        pass
    _main(*sys.argv[1:])
