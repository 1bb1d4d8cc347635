"""An engine that is killed at a durable step: ``python -m testsupport.outbound.killed_engine STORE URL STEP``.

It gets SIGKILL when the write with that number is durable, before any callback runs. If its store is empty, it first
submits a workflow. If all jobs finish before that step, it exits normally.
"""

import os
import signal
import sys
import time
from typing import Any

from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.jobs.stores.sqlite.group_commit import GroupCommitter

__all__ = ["workflow"]


def workflow(url: str) -> dict[str, Any]:
    """A job that fails, its fallback with a success of its own, then a job that fails in turn, and a webhook."""
    return {
        "url": f"{url}/down",
        "max_retries": 0,
        "fallback_job": {"url": f"{url}/b", "on_success": {"url": f"{url}/c"}},
        "on_success": {"url": f"{url}/bad", "on_failure": {"url": f"{url}/e"}},
        "webhooks": [{"url": f"{url}/hook"}],
    }


def main(store: str, url: str, step: int) -> None:
    commit = GroupCommitter._commit
    steps = 0

    def commit_then_die(self: GroupCommitter, batch: list[Any]) -> None:
        nonlocal steps
        steps += 1
        commit(self, batch)
        if steps == step:
            os.kill(os.getpid(), signal.SIGKILL)

    GroupCommitter._commit = commit_then_die  # type: ignore[method-assign]
    client = EZThrottle(store=store, allow_private=True, rps=10_000)
    if not client.list():
        client.submit_job(**workflow(url))
    while client.waiting:
        time.sleep(0.002)
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
