"""Sends a hundred thousand records to an API, each once. Kill it and start it again: it continues.

Start it:   python examples/long_work/batch.py [URL] [NUMBER]    # the API in api.py must be running

Every record has an idempotency key, so it is accepted only once. After a kill, only those few calls are repeated whose
response had not arrived, or was not yet on the disk.
"""

import sys
import time
from urllib.parse import urlsplit

from rich.progress import MofNCompleteColumn, Progress, TimeRemainingColumn

from ezthrottle_provider import EZThrottle

BATCH = 1_000


def main(url: str, records: int) -> None:
    # A kill repeats the calls in flight. Without max_concurrent, a slow API would get up to 500 at once.
    destinations = {urlsplit(url).netloc: {"rps": 2_000, "max_concurrent": 100}}
    with (
        EZThrottle(store="sqlite:///batch.db", allow_private=True, destinations=destinations) as client,
        Progress(*Progress.get_default_columns()[:2], MofNCompleteColumn(), TimeRemainingColumn()) as progress,
    ):
        accepted = progress.add_task("accepted", total=records)
        done = progress.add_task("done", total=records)
        for first in range(0, records, BATCH):
            client.submit_many(
                {"url": f"{url}/records/{number}", "method": "PUT", "idempotent_key": f"record {number}"}
                for number in range(first, min(records, first + BATCH))
            )
            progress.update(accepted, advance=min(BATCH, records - first))
            progress.update(done, completed=first + BATCH - client.waiting)
        while client.waiting:
            progress.update(done, completed=records - client.waiting)
            time.sleep(0.1)
        progress.update(done, completed=records)
    print(f"{records:,} records are there")


if __name__ == "__main__":
    given = sys.argv[1:]
    main(given[0] if given else "http://127.0.0.1:8000", int(given[1]) if len(given) > 1 else 100_000)
