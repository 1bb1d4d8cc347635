"""Clients of a staged incident: each customer sends requests on some connections, with a pause after each response."""

import asyncio
import json
import os
import random
import socket
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import aiohttp

from testsupport.helpers import ROOT
from testsupport.redis_servers.programs import Program


class Site:
    """A running site with its clients."""

    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"
        self.page = f"{self.url}/-/queue/"
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._callers: list[Any] = []
        self._sockets: list[socket.socket] = []

    def stage(self, **changes: Any) -> None:
        """Change the handlers' latency or status."""
        request = urllib.request.Request(f"{self.url}/-/stage", json.dumps(changes).encode())
        urllib.request.urlopen(request, timeout=20).close()

    def call(self, name: str, *, pause_s: float, connections: int = 1, path: str = "/orders") -> None:
        """Start sending a customer's requests."""
        self._callers.append(
            asyncio.run_coroutine_threadsafe(self._calls(name, pause_s, connections, path), self._loop)
        )

    def upload_slowly(self, name: str, connections: int) -> None:
        """Begin this many uploads, and send nothing more."""
        host, port = self.url.removeprefix("http://").split(":")
        for _ in range(connections):
            connection = socket.create_connection((host, int(port)))
            head = f"POST /upload HTTP/1.1\r\nhost: {host}\r\nx-api-key: {name}\r\ncontent-length: 99\r\n\r\n"
            connection.sendall(head.encode())
            self._sockets.append(connection)

    def start_normal_traffic(self) -> None:
        """Start light traffic from three customers."""
        for name in ("anna", "ben", "cleo"):
            self.call(name, pause_s=0.15, path="/orders/1")
            self.call(name, pause_s=0.25, path="/reports")

    def stop_clients(self) -> None:
        """Stop all clients."""
        callers = self._callers
        self._callers = []
        for caller in callers:
            caller.cancel()

    def close(self) -> None:
        self.stop_clients()
        for connection in self._sockets:
            connection.close()
        deadline = time.monotonic() + 10.0
        while asyncio.all_tasks(self._loop) and time.monotonic() < deadline:  # the callers close their sessions
            time.sleep(0.05)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _calls(self, name: str, pause_s: float, connections: int, path: str) -> None:
        connector = aiohttp.TCPConnector(limit=connections)
        async with aiohttp.ClientSession(connector=connector, headers={"x-api-key": name}) as session:

            async def one() -> None:
                while True:
                    try:
                        async with session.get(self.url + path) as response:
                            await response.read()
                            rejected = response.status >= 400
                    except aiohttp.ClientError:
                        rejected = True
                    await asyncio.sleep(pause_s * random.uniform(0.5, 1.5) + (0.2 if rejected else 0.001))

            async with asyncio.TaskGroup() as group:
                for _ in range(connections):
                    group.create_task(one())


@contextmanager
def site(port: int, **variables: str) -> Iterator[Site]:
    """Serve the site by uvicorn, in a process of its own."""
    arguments = f"-m uvicorn testsupport.dashboard.site:app --app-dir {ROOT} --port {port} --log-level warning".split()
    before = dict(os.environ)
    os.environ.update(variables)
    try:
        program = Program(Path(sys.executable), *arguments)
        program.start()
    finally:
        os.environ.clear()
        os.environ.update(before)
    with closing(program):
        for _ in range(200):
            try:
                urllib.request.urlopen(f"http://127.0.0.1:{port}/-/queue/page.css", timeout=5).close()
                break
            except OSError:
                time.sleep(0.1)
        else:
            raise RuntimeError(program.log_tail())
        served = Site(port)
        try:
            yield served
        finally:
            served.close()
