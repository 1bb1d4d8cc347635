"""An API in a process of its own: it prints its port, and at the end what it saw."""

import json
import subprocess
import sys
from types import TracebackType
from typing import Any, Self

__all__ = ["ApiProcess"]


class ApiProcess:
    """Starts the module of its subclass with an ``order``; its report becomes attributes when the block ends."""

    def __init__(self, **order: float) -> None:
        self._order = json.dumps(order)
        self.url = ""

    def __enter__(self) -> Self:
        command = [sys.executable, "-m", type(self).__module__, self._order]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout is not None
        self.url = f"http://127.0.0.1:{self._process.stdout.readline().strip()}"
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        report: dict[str, Any] = json.loads(self._process.communicate("\n")[0])
        for name, value in report.items():
            setattr(self, name, value)
