"""What the ASGI and WSGI apps share, above all the capture of their Sentry errors and Prometheus counts."""

import gc
import logging
import resource
import time
import zlib
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from functools import cache
from typing import Any, Final

import prometheus_client
import sentry_sdk
from sentry_sdk.envelope import Envelope
from sentry_sdk.integrations import Integration
from sentry_sdk.transport import Transport

__all__ = [
    "QUEUE",
    "TOKEN",
    "Counts",
    "begin",
    "errors",
    "hold",
    "report",
    "request_id",
    "running",
    "track_errors",
]

TOKEN: Final = "anna's"  # the only one that is known
MEMORY: Final = 2 << 30  # for a server that collects messages without an end
QUEUE: Final = {"max_concurrent": 1, "max_wait": 60}
request_id: ContextVar[str] = ContextVar("request_id", default="")
running: Final[set[object]] = set()  # one for each request that has not ended
errors: Final[list[str]] = []  # captured by Sentry since the last request for /idle


@cache
def begin() -> None:
    """Prepare the process of a server."""
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY, MEMORY))
    gc.freeze()  # makes later collections fast
    logging.getLogger("ezthrottle_provider").setLevel("ERROR")  # mutes hints about the single slot


def report(body: bytes, session: Any, user: object) -> dict[str, object]:
    """Return all that could be seen of a request."""
    session["visits"] = session.get("visits", 0) + 1
    shown = body.decode() if len(body) < 100 else zlib.crc32(body)
    return {"body": shown, "visits": session["visits"], "user": str(user), "id": request_id.get()}


def hold(wait_ms: str) -> Iterator[bytes]:
    """Keep the slot until others wait for it, and then for this long."""
    yield b"held"
    while len(running) < 2:
        time.sleep(0.001)
    time.sleep(int(wait_ms) / 1000)


class MemoryTransport(Transport):
    """Keeps the errors, and sends nothing."""

    def capture_envelope(self, envelope: Envelope) -> None:
        event: Any = envelope.get_event() or {}
        raised = [f"{error['type']}: {error['value']}" for error in event.get("exception", {}).get("values", ())]
        if raised or "logentry" in event:
            errors.append(" after ".join(raised) or str(event["logentry"]))


def track_errors(integrations: Sequence[Integration]) -> None:
    """Do what ``sentry_sdk.init`` does, with these integrations."""
    client = sentry_sdk.Client(
        transport=MemoryTransport(), integrations=integrations, auto_enabling_integrations=False, traces_sample_rate=1.0
    )
    sentry_sdk.get_global_scope().set_client(client)


class Counts:
    """The responses to each client by their status, and where Prometheus reads them."""

    def __init__(self) -> None:
        prometheus_client.disable_created_metrics()  # type: ignore[no-untyped-call]  # they are times
        self.registry = prometheus_client.CollectorRegistry()
        self.responses = prometheus_client.Counter(
            "responses", "by client and status", ["client", "status"], registry=self.registry
        )
