"""Print the jobs a second of our engine, in this checkout or in an earlier release.

python our_jobs.py URL STORE_FILE JOBS USERS parallel|serial
"""

import sys
import time
from typing import Final

import uvloop

from ezthrottle_provider import EZThrottle

__all__: list[str] = []

_WARM_UP: Final = 200
_BATCH: Final = 1_000
_POLL_S: Final = 0.01


def _complete(client: EZThrottle, url: str, jobs: int, users: int) -> None:
    for first in range(0, jobs, _BATCH):
        numbers = range(first, min(jobs, first + _BATCH))
        client.submit_many([{"url": url, "user_id": str(number % users)} for number in numbers])
    while client.waiting:
        time.sleep(_POLL_S)
    client.cancel("nothing")  # `waiting` drops before the commit; this write returns after it


def _main(url: str, path: str, jobs: int, users: int, *, is_serial: bool) -> None:
    if is_serial:
        # Only this checkout runs serially. Earlier releases have the module elsewhere.
        from ezthrottle_provider.outbound.jobs.stores.sqlite import group_commit

        assert group_commit._MAX_BATCH_SIZE > 1
        group_commit._MAX_BATCH_SIZE = 1
    destinations = {"127.0.0.1": {"max_concurrent": 1 if is_serial else 100}}
    with EZThrottle(store=f"sqlite:///{path}", allow_private=True, rps=1_000_000, destinations=destinations) as client:
        _complete(client, url, _WARM_UP, users)
        started = time.perf_counter()
        _complete(client, url, jobs, users)
        elapsed_s = time.perf_counter() - started
        if len(client.list("completed", limit=2 * (_WARM_UP + jobs))) != _WARM_UP + jobs:
            sys.exit("not all jobs were done")
    print(jobs / elapsed_s)


if __name__ == "__main__":
    uvloop.install()
    url, path, jobs, users, mode = sys.argv[1:]
    _main(url, path, int(jobs), int(users), is_serial=mode == "serial")
