"""Ten calls, each made when the previous one has succeeded. The eighth is refused twice; no other is repeated.

Start it:   python examples/long_work/workflow.py [URL]    # the API in api.py must be running

Stop or kill it at any time and start it again: it continues where it was. A call that was under way is repeated with
the same Idempotency-Key, by which an API knows that it is one. To begin from the first step, delete workflow.db.
"""

import sys
import time
from typing import Any
from urllib.parse import urlsplit

from ezthrottle_provider import EZThrottle

STEPS = 10


def workflow(url: str) -> dict[str, Any]:
    """The first step, which contains all others."""
    job: dict[str, Any] = {}
    for number in range(STEPS, 0, -1):
        key = f"workflow, step {number}"
        job = {"url": f"{url}/steps/{number}", "method": "POST", "idempotent_key": key, "on_success": job or None}
    return job


def main(url: str) -> None:
    # The API honours Idempotency-Key. Otherwise a step that is under way at a kill would fail.
    destinations = {urlsplit(url).netloc: {"idempotent": True}}
    with EZThrottle(store="sqlite:///workflow.db", allow_private=True, rps=20, destinations=destinations) as client:
        for step in client.list("failed"):  # when it was run before; the steps after it have not begun
            client.retry(step.job_id)
        client.submit_job(**workflow(url))  # only once, as its key is known afterwards
        shown = 0
        while client.waiting or shown < len(client.list("completed")):
            done = client.list("completed")[::-1]  # the newest come first
            for step in done[shown:]:
                print(f"{step.url}: {step.response_status} after {step.tries} {'try' if step.tries == 1 else 'tries'}")
            shown = len(done)
            time.sleep(0.02)
        for step in client.list("failed"):
            print(f"{step.url}: {step.reason}. Start the program again to repeat this step")


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "http://127.0.0.1:8000")
