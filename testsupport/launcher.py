"""Starts a program so that it cannot outlive its test, together with all that it starts."""

import os
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

_TIMEOUT_S = 60.0  # for what takes a second or two on an idle machine


class Launched(subprocess.Popen):
    """A process in a session of its own. ``close`` and the end of a block kill its whole group.

    Before that, it gets SIGTERM and ``grace_s`` to end by itself, if that is not 0. Unless the options say otherwise,
    its output goes to the file ``log``, or to a temporary one: a pipe that nobody reads would block it.
    """

    def __init__(self, command: Iterable[object], *, log: Path | None = None, grace_s: float = 0.0, **options) -> None:
        self._grace_s = grace_s
        self._log = tempfile.TemporaryFile() if log is None else log.open("w+b")  # noqa: SIM115 - until ``close``
        self._last_output = ""
        streams = {"stdin": subprocess.DEVNULL, "stdout": self._log, "stderr": self._log}
        try:
            super().__init__(list(map(str, command)), start_new_session=True, **{**streams, **options})
        except OSError:
            self._log.close()
            raise

    @property
    def output(self) -> str:
        """What it has printed, also after its end."""
        if self._log.closed:
            return self._last_output
        # The process shares the file's position.
        descriptor = self._log.fileno()
        return os.pread(descriptor, os.fstat(descriptor).st_size, 0).decode(errors="replace")

    def wait_until(self, holds: Callable[[], object]) -> None:
        """Wait until something is so, and raises no ``OSError``. Fails with the output if the process ends first."""
        deadline = time.monotonic() + _TIMEOUT_S
        while True:
            with suppress(OSError):
                if holds():
                    return
            assert self.poll() is None, f"it has ended:\n{self.output}"
            assert time.monotonic() < deadline, f"not in time:\n{self.output}"
            time.sleep(0.02)

    def wait_for_port(self, port: int) -> None:
        self.wait_until(lambda: _accepts(socket.AF_INET, ("127.0.0.1", port)))

    def wait_for_socket(self, path: Path) -> None:
        self.wait_until(lambda: _accepts(socket.AF_UNIX, str(path)))

    def close(self) -> None:
        """Idempotent."""
        if self._log.closed:
            return
        try:
            if self._grace_s:
                self.terminate()
                with suppress(subprocess.TimeoutExpired):
                    self.wait(self._grace_s)
        finally:
            # For an empty group, Linux raises the first of these errors, and macOS the second.
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)
            self._last_output = self.output
            self._log.close()
            with suppress(BrokenPipeError):
                super().__exit__(None, None, None)

    def __exit__(self, *details: object) -> None:
        self.close()


def _accepts(family: socket.AddressFamily, address: tuple[str, int] | str) -> bool:
    with socket.socket(family) as probe:
        return probe.connect_ex(address) == 0
