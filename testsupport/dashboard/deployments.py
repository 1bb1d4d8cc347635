"""A shop with its dashboard in two processes: the workers of one server, or two servers that share only a Redis."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import cycle
from pathlib import Path

import httpx
from fastapi import FastAPI
from sqlalchemy import create_engine

from ezthrottle_provider import Customer, EZThrottle, Provider
from starlette_ezthrottle import FairQueueMiddleware
from testsupport.dashboard.serving import TOKEN
from testsupport.helpers import ROOT, unused_port
from testsupport.launcher import Launched

MARKUP = "<img src=x onerror=alert(1)>"
NAMES = {"anna": "Anna Adler", "ben": "Ben Brook", "org:7": "Seven Seas", "mallory": MARKUP}
CONFIG = """
[inbound.tiers.free]
quota = ["5/day"]

[inbound.tiers.pro]
weight = 3
rps = 500
quota = ["100000/month"]
"""


def open_jobs(store: str) -> EZThrottle:
    return EZThrottle(store=store, allow_private=True, plaintext=True)


def shop() -> FastAPI:
    """A key is its customer's id."""
    provider = Provider(
        resolve=lambda key: Customer(key, name=NAMES.get(key, f"Shop {key}"), tier="free" if key == "anna" else "pro")
    )
    jobs = open_jobs(os.environ["SHOP_JOBS"]) if "SHOP_JOBS" in os.environ else None
    engine = create_engine("sqlite:///shop.db", pool_size=2, max_overflow=0)
    app = FastAPI()
    app.add_middleware(FairQueueMiddleware, provider=provider)
    app.mount("/-/queue", provider.page(actions=True, token=TOKEN, outbound=jobs))

    @app.get("/items")
    def items() -> int:
        return os.getpid()

    @app.get("/export")
    def export() -> None:
        with engine.connect():
            time.sleep(0.3)

    @app.get("/-/pid")
    async def pid() -> int:
        return os.getpid()

    return app


class Deployment:
    """``pages`` has the dashboard's URL on each server."""

    def __init__(self, folder: Path, redis_url: str = "", **env: str) -> None:
        self._folders = [folder / name for name in (["one", "two"] if redis_url else ["one"])]
        self._ports = [unused_port() for _ in self._folders]
        self._next_port = cycle(self._ports)
        self._env = {**os.environ, "PYTHONPATH": str(ROOT), **env}
        self._env.pop("PYTEST_CURRENT_TEST", None)
        if redis_url:
            self._env |= {"EZTHROTTLE_REDIS_URL": redis_url, "EZTHROTTLE_SECRET": "a secret that only tests have"}
        self._stack = ExitStack()
        self._client = httpx.Client(headers={"connection": "close"}, timeout=60)
        self.servers: list[Launched] = []
        self.pages = [f"http://127.0.0.1:{port}/-/queue/" for port in self._ports]

    def start(self) -> None:
        self.servers = []
        for number, (folder, port) in enumerate(zip(self._folders, self._ports, strict=True)):
            folder.mkdir(exist_ok=True)
            (folder / "ezthrottle.toml").write_text(CONFIG)
            options = f"--factory --port {port} --no-access-log --workers {2 // len(self._ports)}"
            command = [sys.executable, "-m", "uvicorn", f"{__name__}:shop", *options.split()]
            self.servers.append(
                self._stack.enter_context(Launched(command, grace_s=20, **self.process_options(number)))
            )

        answered = set()
        for server, port in zip(self.servers, self._ports, strict=True):
            server.wait_for_port(port)
        self.servers[0].wait_until(lambda: answered.add(self.get("/-/pid", "first").json()) or len(answered) == 2)

    def restart(self) -> None:
        self._stack.close()
        self.start()

    def close(self) -> None:
        self._stack.close()
        self._client.close()

    def get(self, path: str, customer: str) -> httpx.Response:
        """Ask the servers in turn, each time on a new connection."""
        return self._client.get(f"http://127.0.0.1:{next(self._next_port)}{path}", headers={"x-api-key": customer})

    def command(self, *words: str) -> subprocess.CompletedProcess:
        command = [Path(sys.executable).with_name("ezthrottle"), *words]
        return subprocess.run(command, capture_output=True, text=True, check=False, **self.process_options())

    @contextmanager
    def frozen(self) -> Iterator[None]:
        for server in self.servers:
            os.killpg(server.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for server in self.servers:
                os.killpg(server.pid, signal.SIGCONT)

    def process_options(self, server: int = 0) -> dict:
        folder = self._folders[server]
        return {"cwd": folder, "env": self._env | {"EZTHROTTLE_STATE_DIR": str(folder / "state")}}
