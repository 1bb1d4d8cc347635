"""Servers of any version, each with a disk, and the reports of their usage."""

import json
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import httpx

from testsupport.helpers import until
from testsupport.inbound.usage_rows import without_source
from testsupport.redis_servers import OwnServer
from testsupport.releases import environment_of

from .programs import LISTENS, TODAY, Programs

__all__ = ["QUOTA", "Container", "Site"]

APP = str(Path(__file__).with_name("an_app.py"))
QUOTA = 10_000


class Container:
    """A server with a disk, which has its ``usage_db``. Without one, that is not set."""

    def __init__(self, site: Site, version: Path, disk: str) -> None:
        self.file = site.folder / disk / "usage.db"
        options = json.dumps({**site.options, **({"usage_db": str(self.file)} if disk else {})})
        self.program = site.programs.start(version, APP, options, str(site.folder / "book"))
        until(lambda: self.program.finds(LISTENS))
        self.url = str(self.program.finds(LISTENS))

    def stop(self) -> None:
        self.program.terminate()
        until(lambda: not self.program.runs)

    def kill(self) -> None:
        self.program.process.kill()
        until(lambda: not self.program.runs)


class Site:
    """The servers share a Redis, unless ``redis_url`` is taken out of the ``options``. Their customer is "pro"."""

    def __init__(self, programs: Programs, folder: Path, server: OwnServer, client: httpx.Client) -> None:
        self.programs = programs
        self.folder = folder
        self.server = server
        self.options: dict[str, Any] = {
            "redis_url": f"{server.url}?socket_timeout=1",
            "secret": "s" * 32,
            "tiers": {"pro": {"quota": f"{QUOTA}/year"}},
        }
        self.served: list[tuple[str, float]] = []  # by which server, and when
        self.client = client

    def start(self, version: Path, disk: str = "", *, is_writable: bool = True) -> Container:
        if is_writable:
            (self.folder / disk).mkdir(exist_ok=True)
        return Container(self, version, disk)

    def ask(self, url: str, times: int = 1) -> int | None:
        """Return how much of its quota the customer is told that it has used, if it is told."""
        for _ in range(times):
            response = self.client.get(url)
            assert 200 == response.status_code
            self.served.append((url, time.monotonic()))
        left = re.search(r"r=(\d+)", response.headers.get("RateLimit", ""))
        return left and QUOTA - int(left[1])

    def usage(self, *arguments: str, version: Path = TODAY) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-c", "from ezthrottle_provider.cli import main; main()", "usage", *arguments]
        done = subprocess.run(command, cwd=self.folder, env=environment_of(version), capture_output=True, text=True)
        assert ("this report is incomplete" in done.stderr) == done.returncode, done.stderr
        return done

    def billed(self, *arguments: str, version: Path = TODAY) -> tuple[int, str]:
        """Return the requests in the report, and its warnings."""
        done = self.usage("--json", *(arguments or ("--redis-url", self.server.url)), version=version)
        return sum(row["requests"] for row in json.loads(done.stdout)), without_source(done.stderr)

    def import_file(self, path: Path | str, *options: str, version: Path = TODAY) -> None:
        self.usage("import", str(path), "--redis-url", self.server.url, *options, version=version)
