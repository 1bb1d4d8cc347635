"""Events to 50 receivers at one host, of which one is down, one slow and one answers 410.

The others get each of 100 events, five a second, within a second, with a signature that the library of Standard
Webhooks accepts. In the control the host may have only two calls at once.

    python -m loadtests.bench_events
"""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import secrets
import sys
import tempfile
import time
from math import inf
from typing import Any, Final

from aiohttp import web
from standardwebhooks import Webhook

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.testing import redis_server
from tests.outbound.apis import api

__all__ = ["main"]

_EVENTS: Final = 100
_RATE: Final = 5.0
_GOOD: Final = tuple(map(str, range(47)))


async def _answer(request: web.Request) -> web.Response:
    await asyncio.sleep(20 * (request.path == "/slow"))
    if request.path == "/down" and request.transport is not None:
        request.transport.abort()
    return web.Response(status=410 if request.path == "/gone" else 200)


def _longest_s(store: str, **options: Any) -> float:
    """Return the longest time that a good receiver has waited for an event."""
    keys = {
        name: "whsec_" + base64.b64encode(secrets.token_bytes(32)).decode() for name in ("down", "slow", "gone", *_GOOD)
    }
    with api() as host, EZThrottle(store=store, plaintext=True, allow_private=True, grace=0, **options) as client:
        host.always = _answer
        receivers = [{"url": f"{host.url}/{name}", "secret": secret} for name, secret in keys.items()]
        began = time.monotonic()
        for number in range(_EVENTS):
            client.send_event(receivers, "tick", time.monotonic(), idempotent_key=str(number))
            time.sleep(max(0.0, began + (number + 1) / _RATE - time.monotonic()))
        time.sleep(1.0)
    good = [call for call in host.calls if call.path[1:] in _GOOD]
    waits = [call.at - Webhook(keys[call.path[1:]]).verify(call.body, dict(call.headers))["data"] for call in good]
    return round(max(waits), 3) if len(waits) == _EVENTS * len(_GOOD) else inf


def main() -> int:
    """The command line; returns 0 when every bound holds."""
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as folder, redis_server() as server:
        found = {"file": _longest_s(f"sqlite:///{folder}/jobs.db"), "Redis": _longest_s(server.url)}
        few = {"127.0.0.1": {"max_concurrent_total": 2}}
        control = _longest_s(f"sqlite:///{folder}/control.db", destinations=few)
    print(f"the longest wait in seconds, at most 1: {found}; control: {control}")
    ok = max(found.values()) <= 1.0 < control
    print("RESULT", json.dumps({"ok": ok, **found, "control": str(control)}))
    return 0 if ok else 1


if __name__ == "__main__":
    sys.exit(main())
