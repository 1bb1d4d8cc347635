"""The worker process of the sharing tests: an API on uvicorn that reports each request's start and end to an observer.

The observer is a pipe that all processes write to, each record in one write, so the kernel puts them in one order. A
start is written after the slot was granted and an end before its release, so the observer never overcounts.
"""

import asyncio
import json
import logging
import os
import socket
import struct
import sys
import threading
import time
import warnings

from ezthrottle_provider import ASGIFairQueue, Customer, Provider

__all__ = ["RECORD", "SLOTS", "TIERS", "Api", "apply_mutant", "customer_of", "options_of", "request_once"]

SLOTS = 8  # of each process
TIERS = {"capped": {"max_concurrent": 5}, "single": {"max_concurrent": 1}, "paced": {"rps": 50}, "free": {}}

RECORD = struct.Struct("=cHHIqI")  # what, worker, customer, request, when in ns, µs between arrival and start


async def customer_of(key: str) -> Customer:
    """Resolve a key: ``capped-3`` is customer 3, in the tier ``capped``."""
    return Customer(key, tier=key.partition("-")[0])


def options_of(url: str, **more: object) -> dict[str, object]:
    """The config of a provider; one that shares if there is a URL."""
    options = {
        "identify": "header:x-api-key",
        "resolve": "testsupport.sharing.apps:customer_of",
        "tiers": TIERS,
        "max_concurrent": SLOTS,
        "max_queue": 1_000,
        "exempt": ["/state"],
        "secret": "s" * 32,
        **more,
    }
    return {**options, "redis_url": url} if url else options


class Api:
    """``/work?µs`` sleeps and reports to the observer. ``/state`` returns the process's state, and is exempt."""

    def __init__(self, worker: int, pipe: int, provider: Provider) -> None:
        self._worker = worker
        self._pipe = pipe
        self._provider = provider
        self._requests = 0
        self._changes = []
        provider.hooks.add(self._note)

    def _note(self, event):
        name = type(event).__name__
        if name in ("SharingLost", "SharingResumed", "LimiterFailed"):
            self._changes.append((name, event.at, str(event)))

    async def __call__(self, scope, receive, send):
        if scope["type"] == "lifespan":
            await _run_lifespan(receive, send)
        elif scope["path"] == "/work":
            await self._work(scope, send)
        else:
            await _respond(send, json.dumps(self._state()).encode())

    async def _work(self, scope, send):
        key = next(value for name, value in scope["headers"] if name == b"x-api-key")
        customer = int(key.rpartition(b"-")[2])
        self._requests += 1
        request = self._requests
        self._report(b"<", customer, request, time.monotonic() - scope["arrived"])
        try:
            await asyncio.sleep(int(scope["query_string"]) / 1e6)
        finally:
            self._report(b">", customer, request, 0.0)
        await _respond(send, b"done\n")

    def _report(self, what, customer, request, waited_s):
        now = time.monotonic_ns()
        os.write(self._pipe, RECORD.pack(what, self._worker, customer, request, now, int(waited_s * 1e6)))

    def _state(self):
        scheduler = self._provider.runtime.gate.scheduler
        sync_thread = self._provider.runtime.redis.thread
        state = {
            "in_flight": sum(pool.in_flight for pool in scheduler.pools.values()),
            "waiting": scheduler.backlog.count,
            "changes": self._changes,
        }
        if sync_thread is not None:
            sharing = sync_thread.state
            state |= {
                "process": sharing.process,
                "alone": sharing.alone,
                "processes": sharing.processes,
            }
        return state


class _Arrivals:
    """Writes down when a request arrived, before anything else sees it."""

    def __init__(self, app):
        self._app = app

    async def __call__(self, scope, receive, send):
        scope["arrived"] = time.monotonic()
        await self._app(scope, receive, send)


async def _run_lifespan(receive, send):
    kind = ""
    while kind != "lifespan.shutdown":
        kind = (await receive())["type"]
        await send({"type": kind + ".complete"})


async def _respond(send, body):
    headers = [(b"content-type", b"text/plain"), (b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": 200, "headers": headers})
    await send({"type": "http.response.body", "body": body})


async def request_once(provider: Provider, key: str = "capped-0") -> None:
    """Let one request through a provider, without a server."""

    async def app(scope, receive, send):
        await _respond(send, b"")

    async def receive():
        return {"type": "http.request", "body": b"", "more_body": False}

    async def send(message):
        pass

    scope = {"type": "http", "http_version": "1.1", "method": "GET", "scheme": "http", "path": "/", "query_string": b""}
    scope |= {"headers": [(b"x-api-key", key.encode())], "client": ("127.0.0.1", 1), "server": ("127.0.0.1", 2)}
    await ASGIFairQueue(app, provider=provider)(scope, receive, send)


def apply_mutant(mutant):
    """Disable the behaviour under test, for a control."""

    def replace(owner, name, method):
        assert hasattr(owner, name), f"{owner.__name__}.{name} has been renamed, so the mutant would change nothing"
        setattr(owner, name, method)

    if mutant == "leases do not end":
        from ezthrottle_provider.scheduling.allowances import Lease
        from ezthrottle_provider.scheduling.shared_limits import SharedLimits

        replace(Lease, "allowed", lambda self, now: self.held)
        # A turn that has ended during a pause would give the slot back too.
        replace(SharedLimits, "is_in_turn", lambda self, now, ends_at: not ends_at <= now < ends_at + 1.0)
    elif mutant == "no local fallback":
        from ezthrottle_provider.ledger.equal_parts import EqualParts
        from ezthrottle_provider.ledger.limits import Answer, Room

        full = Room(requests=0, lacks_slot=True, retry_s=0.0, due_in_s=None, rivals=0)
        replace(
            EqualParts,
            "apply",
            lambda self, now, claim, answer, held: answer or Answer(False, True, [full] * len(claim.limits)),
        )


def _client_of(spec):
    """Return the Redis client that the spec describes, or None."""
    if "cluster" in spec:
        from redis import RedisCluster

        host, port = spec["cluster"]
        return RedisCluster(host=host, port=port, socket_timeout=0.5, socket_connect_timeout=0.5)
    if "sentinel" in spec:
        from redis.backoff import NoBackoff
        from redis.retry import Retry
        from redis.sentinel import Sentinel

        quick = {"socket_timeout": 0.2, "socket_connect_timeout": 0.2, "retry": Retry(NoBackoff(), 0)}
        return Sentinel([tuple(spec["sentinel"])], sentinel_kwargs=quick, **quick).master_for(spec["service"])
    return None


def _main(spec):
    import uvicorn

    logging.getLogger("ezthrottle_provider").setLevel(logging.ERROR)
    apply_mutant(spec["mutant"])
    provider = Provider(redis=_client_of(spec), **spec["options"])
    number = spec["number"]
    place = 0
    if spec["fork"] == "late":  # when it shares already, and holds a lease
        asyncio.run(request_once(provider))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python warns of forks where there are threads
        if spec["fork"] and os.fork() == 0:
            number = number + 100
            place = 1

    def end_with_parent():
        sys.stdin.read()
        os._exit(0)

    threading.Thread(target=end_with_parent, daemon=True).start()
    app = _Arrivals(ASGIFairQueue(Api(number, spec["pipe"], provider), provider=provider))
    config = uvicorn.Config(app, access_log=False, log_level="critical", timeout_keep_alive=600, lifespan="on")
    uvicorn.Server(config).run(sockets=[socket.socket(fileno=spec["fds"][place])])


if __name__ == "__main__":
    _main(json.loads(sys.argv[1]))
