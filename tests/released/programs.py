"""Programs of two versions in one folder, as during a deploy: ``ezthrottle`` commands, and apps with a client."""

import json
import re
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import ezthrottle_provider
from testsupport.launcher import Launched
from testsupport.releases import environment_of

__all__ = ["LISTENS", "TIMEOUT_S", "TODAY", "Client", "Program", "Programs"]

TODAY: Final = Path(ezthrottle_provider.__file__).parents[1]
"""Where the version that is tested lies: the source, or an installed wheel."""

TIMEOUT_S: Final = 60.0
"""For what takes a second or two on a machine that does nothing else."""

LISTENS: Final = r"running on (http://\S+)"
"""Finds the address in what a server prints."""

_COMMAND: Final = "from ezthrottle_provider.cli import main; main(prog_name='ezthrottle')"
_CLIENT: Final = str(Path(__file__).with_name("a_client.py"))


class Program:
    """A process that imports the packages below ``source``; what it prints goes into a file."""

    def __init__(self, source: Path, folder: Path, log: Path, *arguments: str, **pipes: Any) -> None:
        self.source = source
        environment = {**environment_of(source), "PYTHONUNBUFFERED": "1"}
        self.process = Launched([sys.executable, *arguments], cwd=folder, env=environment, log=log, **pipes)

    @property
    def output(self) -> str:
        """What it has printed."""
        return self.process.output

    @property
    def runs(self) -> bool:
        """Whether it has not ended."""
        return self.process.poll() is None

    def finds(self, pattern: str) -> str | None:
        """Return the first match in what it printed, None for none yet. Fails when it has ended."""
        assert self.runs, self.output
        match = re.search(pattern, self.output)
        return match and match[match.lastindex or 0]

    def terminate(self) -> None:
        """Ask it to end, as a deploy does."""
        self.process.send_signal(signal.SIGTERM)

    def close(self) -> None:
        """End it, if it still runs."""
        self.process.close()


class Client(Program):
    """A program with a client: ``ask("submit_job", ...)`` returns what the method did, as JSON has it."""

    def __init__(self, source: Path, folder: Path, log: Path, options: Mapping[str, Any]) -> None:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        super().__init__(source, folder, log, _CLIENT, json.dumps(options), **pipes)

    def await_start(self) -> None:
        """Wait until it can be asked, and make sure that it is of the right version."""
        assert self._answer() == str(self.source / "ezthrottle_provider" / "__init__.py")

    def ask(self, name: str, *arguments: Any) -> Any:
        """Have it call a method."""
        print(json.dumps([name, *arguments]), file=self.process.stdin, flush=True)
        return self._answer()

    def end(self) -> None:
        """Let it close its client, and end."""
        self.process.stdin.close()
        assert self.process.wait(TIMEOUT_S) == 0, self.output

    def _answer(self) -> Any:
        line = self.process.stdout.readline()
        assert line, self.output
        return json.loads(line)


class Programs:
    """Starts programs in a folder, which may hold a config for them, and ends them with the block."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._stack = ExitStack()
        self._started = 0

    def __enter__(self) -> Programs:
        return self

    def __exit__(self, *details: object) -> None:
        self._stack.close()

    def start(self, source: Path, *arguments: str, **pipes: Any) -> Program:
        """Start a program of a version; ``pipes`` are those of ``subprocess``."""
        return self._keep(Program(source, self._folder, self._log(), *arguments, **pipes))

    def command(self, source: Path, *arguments: str) -> Program:
        """Start an ``ezthrottle`` command of a version."""
        return self.start(source, "-c", _COMMAND, *arguments)

    def client(self, source: Path, **options: Any) -> Client:
        """Start a client of a version, with the config of the folder and these options."""
        return self._keep(Client(source, self._folder, self._log(), options))

    def _log(self) -> Path:
        self._started += 1
        return self._folder / f"{self._started}.log"

    def _keep(self, program: Any) -> Any:
        self._stack.callback(program.close)
        return program
