"""Run a peer's worker until it is killed, or submit jobs to it and print the jobs a second.

python -m loadtests.harness.peers.timing PEER URL STORE [JOBS PRODUCERS]
"""

import asyncio
import inspect
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from typing import Any, Final

import uvloop

__all__: list[str] = []

_WARM_UP: Final = 200
_LOOKS_EVERY_S: Final = 0.01


async def _put(peer: Any, jobs: int, callers: int) -> None:
    numbers = iter(range(jobs))
    if inspect.iscoroutinefunction(peer.put):

        async def put() -> None:
            for number in numbers:
                await peer.put(number)

        await asyncio.gather(*(put() for _ in range(callers)))
        return

    def put_all(share: range) -> None:
        for number in share:
            peer.put(number)

    with ThreadPoolExecutor(callers) as threads:
        list(threads.map(put_all, (range(first, jobs, callers) for first in range(callers))))  # raises what they raise


async def _all_kept(peer: Any, jobs: int) -> None:
    while True:
        kept = peer.kept()
        if (await kept if inspect.isawaitable(kept) else kept) >= jobs:
            return
        await asyncio.sleep(_LOOKS_EVERY_S)


async def _measure(peer: Any, jobs: int, callers: int) -> float:
    if hasattr(peer, "open"):
        await peer.open()
    await _put(peer, _WARM_UP, callers)
    await _all_kept(peer, _WARM_UP)
    started = time.perf_counter()
    await _put(peer, jobs, callers)
    await _all_kept(peer, _WARM_UP + jobs)
    return jobs / (time.perf_counter() - started)


def _main(name: str, url: str, store: str, *counts: str) -> None:
    peer = import_module(f"loadtests.harness.peers.{name}_jobs").Peer(url, store)
    if counts:
        print(asyncio.run(_measure(peer, *map(int, counts))), flush=True)
    else:
        peer.work()


if __name__ == "__main__":
    uvloop.install()
    _main(*sys.argv[1:])
