"""Thirty real processes share a total on a machine whose cores are all taken by something else.

The total is never exceeded, customers get their shares, no process starves, and none blames Redis for the busy machine.

    python -m loadtests.chaos_crowd [--processes 30] [--seconds 300]
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from ezthrottle_provider.testing import redis_server
from tests.sharing.sharing_workers import Workers

__all__ = ["main"]

TOTAL = 40
WEIGHTS = (1, 2, 4)
_MOST_OFF = 0.05
_MOST_ALONE = 0.01


def main(argv: Sequence[str] | None = None) -> int:
    """The command line; returns 0 when all of that held."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--processes", type=int, default=30)
    parser.add_argument("--seconds", type=float, default=300.0)
    options = parser.parse_args(argv)
    tiers = {f"w{weight}": {"weight": weight} for weight in WEIGHTS}
    with (
        redis_server(own=True) as server,
        Workers(options.processes, url=server.url, tiers=tiers, max_concurrent_total=TOTAL, max_wait=30) as workers,
        _all_cores_taken(options.seconds + 30.0),
    ):
        figures = _measure(workers, options.seconds)
    figures["ok"] = (
        figures["most at once"] <= TOTAL
        and all(abs(share - 1.0) <= _MOST_OFF for share in figures["shares"])
        and figures["least of a process"] > 0.5
        and figures["longest alone"] <= _MOST_ALONE
    )
    print("RESULT " + json.dumps(figures), flush=True)
    return 0 if figures["ok"] else 1


@contextmanager
def _all_cores_taken(seconds: float) -> Iterator[None]:
    spin = f"import time\nend = time.monotonic() + {seconds}\nwhile time.monotonic() < end: pass"
    with ExitStack() as stack:
        for _ in range(os.cpu_count() or 1):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", spin]))
            stack.callback(process.kill)
        yield


def _measure(workers: Workers, seconds: float) -> dict[str, Any]:
    for weight in WEIGHTS:
        workers.clients(f"w{weight}-{weight}", 3, service_us=200_000)
    workers.run(3.0)
    begun = time.monotonic()
    workers.run(seconds)
    observer = workers.observer
    used = [observer.used(weight, begun, begun + seconds) for weight in WEIGHTS]
    served = Counter(span.worker for weight in WEIGHTS for span in observer.spans[weight])
    states = workers.states()
    return {
        "most at once": observer.most_of_all,
        "used": round(sum(used) / TOTAL, 3),
        "shares": [
            round(one / sum(used) * sum(WEIGHTS) / weight, 3) for one, weight in zip(used, WEIGHTS, strict=True)
        ],
        "least of a process": round(min(served[one.number] for one in workers.alive) * len(states) / served.total(), 3),
        "longest alone": round(max(_alone_s(state["changes"], begun) for state in states) / seconds, 4),
    }


def _alone_s(changes: Sequence[tuple[str, float, str]], begun: float) -> float:
    lost = [at for name, at, _ in changes if name == "SharingLost"]
    resumed = [*(at for name, at, _ in changes if name == "SharingResumed"), time.monotonic()]
    return sum(max(0.0, end - max(begun, start)) for start, end in zip(lost, resumed, strict=False))


if __name__ == "__main__":
    sys.exit(main())
