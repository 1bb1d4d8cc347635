"""A token expires every ten seconds under 200 waiting jobs, at five calls a second: none ends with 401.

Each of three workers keeps the token until it is refused. In the control the jobs bring the first token along.

    python -m loadtests.chaos_credentials
"""

from __future__ import annotations

import json
import logging
import sys
import tempfile
import time
from contextlib import ExitStack
from typing import Any

from aiohttp import web

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.testing import redis_server
from tests.outbound.apis import api

__all__ = ["main"]


def _token() -> str:
    return str(int(time.time() / 10))


class _Keeper:
    """The function of an app."""

    token = ""

    def __call__(self, call: Any) -> dict[str, str]:
        if call.refused or not self.token:
            time.sleep(0.3)
            self.token = _token()
        return {"Authorization": self.token}


async def _answer(request: web.Request) -> web.Response:
    return web.Response(status=200 if request.headers["Authorization"] == _token() else 401)


def _refused(store: str, workers: int, *, is_asked: bool = True) -> int:
    with api() as destination, ExitStack() as stack:
        destination.always = _answer
        for _ in range(workers):
            entry = {"127.0.0.1": {"rps": 5, "headers": _Keeper() if is_asked else None}}
            client = stack.enter_context(
                EZThrottle(store=store, plaintext=True, allow_private=True, destinations=entry)
            )
        job = {"url": destination.url, "method": "POST", "headers": {"Authorization": _token()}}
        return sum(not client.wait(receipt["job_id"], 120).ok for receipt in client.submit_many([job] * 200))


def main() -> int:
    """The command line; returns 0 when every bound holds."""
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as folder, redis_server() as server:
        found = {"file": _refused(f"sqlite:///{folder}/jobs.db", 1), "Redis": _refused(server.url, 3)}
        control = _refused(f"sqlite:///{folder}/control.db", 1, is_asked=False)
    print(f"jobs that failed, 0 are allowed: {found}; control: {control}")
    ok = not any(found.values()) and control > 0
    print("RESULT", json.dumps({"ok": ok, **found, "control": control}))
    return 0 if ok else 1


if __name__ == "__main__":
    sys.exit(main())
