"""What is compared: a framework, a limiter and a store. Each setup gets its own server, and its own Redis."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from tempfile import TemporaryDirectory
from typing import Final, Literal

import psutil

from loadtests.harness.commands import running
from testsupport.helpers import ROOT, unused_port
from testsupport.redis_servers import Proxy, RedisServer, redis_server

from . import packages

Store = Literal["machine", "Redis"]

_APPS: Final = "loadtests.harness.limiters.apps"
UVICORN: Final = "uvicorn --port {port} --no-access-log --timeout-keep-alive 600 --factory"
_GUNICORN: Final = "gunicorn --bind 127.0.0.1:{port} --no-control-socket --keep-alive 600 --threads 32"


@dataclass(frozen=True, slots=True)
class Framework:
    """A framework, its usual limiter, and the command that serves its app."""

    name: str
    peer: str
    command: str


FRAMEWORKS: Final = (
    Framework("FastAPI", "slowapi", f"{UVICORN} {_APPS}:fastapi"),
    Framework("Flask", "Flask-Limiter", f"{_GUNICORN} {_APPS}:flask()"),
    Framework("Django", "django-ratelimit", f"{_GUNICORN} {_APPS}:django()"),
    Framework("REST framework", "UserRateThrottle", f"{_GUNICORN} {_APPS}:rest_framework()"),
)


@dataclass(frozen=True, slots=True)
class Setup:
    """One row of the comparison."""

    framework: Framework
    limiter: Literal["none", "peer", "ours", "plan"]  # the last is ours, with a rate and a concurrency limit too
    store: Store = "machine"

    def __str__(self) -> str:
        if self.limiter == "none":
            return "no limiter"
        name = {"peer": self.framework.peer, "ours": "ezthrottle", "plan": "ezthrottle with a whole plan"}[self.limiter]
        return f"{name}, {self.store}"


@dataclass(frozen=True, slots=True)
class Server:
    """A server that has been started, and may not listen yet."""

    port: int
    process: psutil.Process
    redis: RedisServer | None

    @property
    def pids(self) -> list[int]:
        """Its processes, and that of its Redis."""
        own = [process.pid for process in (self.process, *self.process.children())]
        return own if self.redis is None else [*own, pid_of(self.redis)]


@cache
def pid_of(redis: RedisServer) -> int:
    return int(redis.info("server")["process_id"])


def setups_of(framework: Framework) -> list[Setup]:
    """Return a framework's setups, in the order of the table."""
    limited = [
        Setup(framework, limiter, store) for store in ("machine", "Redis") for limiter in ("peer", "ours", "plan")
    ]
    return [Setup(framework, "none"), *limited]


@contextmanager
def serving(setup: Setup, *, quota: str, statements: int = 0, redis_latency_s: float = 0.0) -> Iterator[Server]:
    """Run a setup with a quota for each customer. Its handler runs this many ``statements``."""
    with TemporaryDirectory() as folder, ExitStack() as stack:
        variables = {"APP_LIMITER": setup.limiter, "APP_QUOTA": quota, "APP_REDIS_URL": ""}
        variables["APP_STATEMENTS"] = str(statements)
        redis = None
        if setup.store == "Redis":
            redis = stack.enter_context(redis_server(own=True))
            variables["APP_REDIS_URL"] = redis.url
            if redis_latency_s:
                proxy = stack.enter_context(Proxy(*redis.address, latency_s=redis_latency_s))
                variables["APP_REDIS_URL"] = "redis://{}:{}".format(*proxy.address)
            variables["PYTHONPATH"] = f"{ROOT}{os.pathsep}{packages.for_servers()}"

        port = unused_port()
        command = setup.framework.command.format(port=port).split()
        process = stack.enter_context(running(command, folder, **variables))
        yield Server(port, psutil.Process(process.pid), redis)
