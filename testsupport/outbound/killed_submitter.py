"""A process that submits jobs until it is killed, and prints the number of each accepted job on a line.

Run it as ``python -m testsupport.outbound.killed_submitter STORE URL FIRST_NUMBER HOW``. If HOW is "hasty", it prints
each number before the job is stored, as a control.
"""

import sys
import threading
from itertools import count

from ezthrottle_provider.outbound.client import EZThrottle

__all__: list[str] = []

_THREADS = 4


def main(store: str, url: str, first: int, acknowledges_early: bool) -> None:
    numbers = count(first)
    output_lock = threading.Lock()

    def acknowledge(number: int) -> None:
        with output_lock:
            sys.stdout.write(f"{number}\n")
            sys.stdout.flush()

    client = EZThrottle(store=store, allow_private=True, rps=100_000)

    def submit() -> None:
        for number in numbers:
            if acknowledges_early:
                acknowledge(number)
            client.submit_job(url=f"{url}/{number}", user_id=str(number % 7))
            if not acknowledges_early:
                acknowledge(number)

    for _ in range(_THREADS):
        threading.Thread(target=submit).start()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4] == "hasty")
