"""Supervises one program, and kills it when the parent process has exited, however that happened.

Run as a script, by its path, in the folder of the program's files: ``python -I -S supervisor.py PARENT PROGRAM ...``.
Each byte on stdin is a command, with a line on stdout as its reply:

``s``  start the program, with its output in the file ``log``; the process id, or ``!`` and why it could not be started
``?``  ``1`` while it runs, else ``0``
``p``, ``r``, ``k``  pause, resume, kill; ``1``, or ``0`` when it does not run

When stdin ends, or the parent is gone although a fork of it still holds the pipe, the program is killed and the folder
removed. The program is reaped here and nowhere else, so its process id cannot be reused while it is signalled.
"""

import os
import select
import signal
import sys

# The constants are not ``Final``, because importing ``typing`` takes longer than all the rest.
_POLL_INTERVAL_S = 0.5
# The signals are given by name, because Windows lacks them.
_SIGNALS = {b"p": "SIGSTOP", b"r": "SIGCONT", b"k": "SIGKILL"}


class Supervisor:
    """One program, and the folder that it runs in."""

    def __init__(self, parent: int, program: list[str]) -> None:
        self._parent = parent
        self._program = program
        self._pid = 0

    def serve(self) -> None:
        """Execute commands until the parent is gone; then kill the program and remove the folder."""
        try:
            self._read_commands()
        except BrokenPipeError:
            # The parent ended between its command and the reply.
            pass
        finally:
            self._signal(signal.SIGKILL)
            self._remove()

    def _read_commands(self) -> None:
        while True:
            readable, _, _ = select.select([0], [], [], _POLL_INTERVAL_S)
            if readable:
                command = os.read(0, 1)
                if not command:
                    return
                os.write(1, f"{self._execute(command)}\n".encode())
            elif os.getppid() != self._parent:
                return

    def _execute(self, command: bytes) -> str:
        if command in _SIGNALS:
            return self._signal(signal.Signals[_SIGNALS[command]])
        if command == b"s":
            return self._start()
        return "1" if self._is_running() else "0"

    def _start(self) -> str:
        try:
            self._pid = os.posix_spawn(
                self._program[0],
                self._program,
                os.environ,
                file_actions=[
                    (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                    (os.POSIX_SPAWN_OPEN, 1, "log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND, 0o600),
                    (os.POSIX_SPAWN_DUP2, 1, 2),
                ],
            )
        except OSError as error:
            return f"!{error.strerror}"
        return str(self._pid)

    def _is_running(self) -> bool:
        if self._pid:
            ended_pid, _ = os.waitpid(self._pid, os.WNOHANG)
            if ended_pid:
                self._pid = 0
        return self._pid != 0

    def _signal(self, number: signal.Signals) -> str:
        if not self._is_running():
            return "0"

        os.kill(self._pid, number)
        if number == signal.SIGKILL:
            os.waitpid(self._pid, 0)
            self._pid = 0
        return "1"

    def _remove(self) -> None:
        try:
            for entry in os.scandir():
                os.unlink(entry)  # noqa: PTH108 - pathlib takes longer to load than all of this
            os.rmdir(os.getcwd())  # noqa: PTH106, PTH109
        except OSError:
            # If a subfolder stays behind, exit anyway.
            pass


if __name__ == "__main__":
    Supervisor(int(sys.argv[1]), sys.argv[2:]).serve()
