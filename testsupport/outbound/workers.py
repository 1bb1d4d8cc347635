"""Worker processes that run the jobs of one Redis store, and that a test can kill, pause and measure.

    with Workers(5, engines=10, store=server.url, rps=200) as workers:
        ...  # submit jobs
    workers.round_trips

Each engine sends its own name, ``worker-<process>-<engine>``, as the User-Agent of its requests.
"""

import gc
import json
import logging
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from functools import partial
from types import TracebackType
from typing import Any, ClassVar, Self

from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.http.client import HTTPTransport
from ezthrottle_provider.outbound.http.models import Failure, RawResponse, Request
from ezthrottle_provider.outbound.jobs.backends import embedded

__all__ = ["Workers"]


class Workers:
    """Starts worker processes, and stops them at the end of the block. ``options`` are those of ``EZThrottle``.

    For the workers that exit normally, ``round_trips`` counts the round trips to Redis other than heartbeats, and
    ``sent`` lists each request: its URL, its start and end (monotonic clock), and whether it was served.
    """

    def __init__(self, processes: int, *, engines: int = 1, **options: Any) -> None:
        self._options = {"plaintext": True, "allow_private": True, **options}
        self._engines = engines
        self._running: dict[int, subprocess.Popen[str]] = {}
        self._number = processes
        self._started = 0
        self.round_trips = 0
        self.sent: list[tuple[str, float, float, bool]] = []

    def __enter__(self) -> Self:
        started = [self._launch() for _ in range(self._number)]
        for process in started:
            self._wait_for(process)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for number in list(self._running):
            process = self._running.pop(number)
            process.send_signal(signal.SIGCONT)
            output, _ = process.communicate("\n", timeout=60)
            report = json.loads(output or '{"round_trips": 0, "sent": []}')
            self.round_trips += report["round_trips"]
            self.sent += [tuple(call) for call in report["sent"]]

    @property
    def numbers(self) -> list[int]:
        """The numbers of the running processes."""
        return list(self._running)

    def start(self) -> None:
        """Start another process, and wait until it is ready."""
        self._wait_for(self._launch())

    def kill(self, number: int) -> None:
        """Kill a process (SIGKILL)."""
        process = self._running.pop(number)
        process.kill()
        process.communicate()

    def pause(self, number: int) -> None:
        """Suspend a process (SIGSTOP)."""
        self._running[number].send_signal(signal.SIGSTOP)

    def resume(self, number: int) -> None:
        """Resume a suspended process (SIGCONT)."""
        self._running[number].send_signal(signal.SIGCONT)

    def _launch(self) -> subprocess.Popen[str]:
        arguments = json.dumps({"number": self._started, "engines": self._engines, "options": self._options})
        command = [sys.executable, "-m", __name__, arguments]
        # In production the destination is another machine, so a starting worker must not take its CPU.
        if shutil.which("nice"):
            command = ["nice", *command]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._running[self._started] = process
        self._started += 1
        return process

    @staticmethod
    def _wait_for(process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        if not process.stdout.readline():
            raise RuntimeError("a worker did not start")


class _RecordingTransport(HTTPTransport):
    """A transport that records its requests."""

    sent: ClassVar[list[tuple[str, float, float, bool]]] = []

    async def send(self, request: Request) -> RawResponse | Failure:
        started_at = time.monotonic()
        ok = False
        try:
            outcome = await super().send(request)
            ok = isinstance(outcome, RawResponse) and outcome.status < 500
            return outcome
        finally:
            self.sent.append((request.url, started_at, time.monotonic(), ok))


def _main(number: int, engines: int, options: dict[str, Any]) -> None:
    # Each engine would warn that the test's Redis is not persistent.
    logging.getLogger("ezthrottle_provider").setLevel(logging.ERROR)
    with ExitStack() as stack:
        started = []
        for engine in range(engines):
            name = f"worker-{number}-{engine}"
            embedded.HTTPTransport = partial(_named_transport, name)  # type: ignore[assignment,misc]
            started.append(stack.enter_context(EZThrottle(**options)))

        store = started[-1]._backend.store  # type: ignore[union-attr]
        names = {client._backend.store.process_id for client in started}  # type: ignore[union-attr]
        while not names <= {name for name, _, capacity, _ in store.reader.workers() if capacity}:  # type: ignore[union-attr]
            time.sleep(0.01)

        # ``ezthrottle worker`` does this too.
        gc.freeze()
        before = _round_trips(started)
        print("ready", flush=True)
        sys.stdin.read(1)
        round_trips = _round_trips(started) - before

    # With PYTHONUNBUFFERED, ``print`` would drop the rest of a long write that is interrupted.
    with open(sys.stdout.fileno(), "w", closefd=False) as output:
        json.dump({"round_trips": round_trips, "sent": _RecordingTransport.sent}, output)


def _round_trips(started: list[EZThrottle]) -> int:
    stores = [client._backend.store for client in started]  # type: ignore[union-attr]
    return sum(shard.batcher.useful_batches for store in stores for shard in getattr(store, "shards", [store]))


def _named_transport(name: str, guard: Any, user_agent: str) -> HTTPTransport:
    return _RecordingTransport(guard, user_agent=name)


if __name__ == "__main__":
    _main(**json.loads(sys.argv[1]))
