"""A real uvicorn in a process of its own (or several), pinned to a core that the load generator does not use.

with Placement() as placement, Server(Serve(limiter="fair", slots=8), placement) as server:
    connect to 127.0.0.1:server.port
"""

import importlib.util
import json
import logging
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, ClassVar, Final, Literal, Protocol

import uvicorn

from testsupport.helpers import raise_open_files
from testsupport.launcher import Launched

from .apps import build

__all__ = ["Placement", "Serve", "Server", "run", "stack"]


_ROOT: Final = Path(__file__).resolve().parents[2]
_STAT: Final = Path("/proc/stat")
_BACKLOG: Final = 4096  # a flood connects at once
_IDLE_FOR_S: Final = 600  # a connection that the server closed between two requests would count as a failure


@dataclass(frozen=True, slots=True, kw_only=True)
class Serve:
    """What to serve. ``options`` are those of ``ASGIFairQueue``; ``workers`` bounds the API itself (see ``Api``).

    ``redis`` takes ``redis_url`` and ``namespace`` of the options alone.
    """

    launcher: ClassVar[str] = "loadtests.harness.servers"

    limiter: Literal["fair", "behind", "fifo", "redis", "none"]
    slots: int
    workers: int = 0
    options: Mapping[str, Any] = field(default_factory=dict)


class Placement:
    """Server and generator on a core each, where the system can do that; afterwards all is as it was before."""

    def __init__(self) -> None:
        self._before: frozenset[int] = frozenset()
        self.server_core: int | None = None
        self._own_core: int | None = None

    def __enter__(self) -> Placement:
        """Take the second core for this process, and keep the first for servers."""
        if hasattr(os, "sched_setaffinity"):
            self._before = frozenset(os.sched_getaffinity(0))
            if len(self._before) > 1:
                self.server_core, self._own_core, *_ = sorted(self._before)
                os.sched_setaffinity(0, {self._own_core})
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        if self.server_core is not None:
            os.sched_setaffinity(0, self._before)

    def busy_s(self) -> float | None:
        """Return the seconds that the two cores have worked so far, for whomever; None where nobody counts them.

        What runs at a lower priority (``nice``) is left out: it takes what nobody else wants.
        """
        if self.server_core is None or not _STAT.exists():
            return None
        ticks = 0
        for line in _STAT.read_text(encoding="ascii").splitlines():
            name, *fields = line.split()
            if name in (f"cpu{self.server_core}", f"cpu{self._own_core}"):
                user, _, system, _, _, irq, softirq, steal, *_ = map(int, fields)
                ticks += user + system + irq + softirq + steal
        return ticks / os.sysconf("SC_CLK_TCK")

    def __str__(self) -> str:
        return "not pinned" if self.server_core is None else "server and generator pinned to a core each"


class ServerSpec(Protocol):
    """A dataclass that says what to serve. ``launcher`` is the module that is run with its fields."""

    launcher: ClassVar[str]


class Server:
    """A uvicorn that runs until the block ends. The socket listens before this returns, so nobody has to wait.

    With a ``Deployment`` it is the server that it names. Some open their sockets themselves; ``Fleet`` waits for them.

    With ``processes`` there are this many, each with a port of its own among ``ports``; ``port`` is the first.
    """

    def __init__(self, serve: ServerSpec, placement: Placement, *, processes: int = 1) -> None:
        raise_open_files()  # inherited by all that starts here
        with ExitStack() as stack:
            address = ("127.0.0.1", 0)
            listeners = [stack.enter_context(socket.create_server(address, backlog=_BACKLOG)) for _ in range(processes)]
            self.ports: tuple[int, ...] = tuple(listener.getsockname()[1] for listener in listeners)
            self.port = self.ports[0]
            fds = [listener.fileno() for listener in listeners]
            order = {**asdict(serve), "fds": fds, "core": placement.server_core}
            self._process = Launched(
                [sys.executable, "-m", serve.launcher, json.dumps(order)],
                cwd=_ROOT,
                stdin=subprocess.PIPE,  # its end tells the servers to end, also when this process is killed
                pass_fds=fds,
                stdout=None,
                stderr=None,
            )

    def __enter__(self) -> Server:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._process.close()


def stack() -> str:
    """Return what uvicorn's ``auto`` picks here."""
    loop = "uvloop" if importlib.util.find_spec("uvloop") else "asyncio"
    http = "httptools" if importlib.util.find_spec("httptools") else "h11"
    return f"uvicorn {uvicorn.__version__} ({loop}, {http})"


def _main(order: dict[str, Any]) -> None:
    kinds = ("slots", "workers", "options")
    run(order, lambda: build(order["limiter"], **{kind: order[kind] for kind in kinds}))


def run(order: dict[str, Any], make: Callable[[], Any]) -> None:
    """Serve the app that ``make`` returns on the sockets and the core that ``Server`` has ordered."""
    if order["core"] is not None:
        os.sched_setaffinity(0, {order["core"]})
    # Forked and not started anew: importing takes ten times as long as all the rest. There is no thread yet.
    first, *others = order["fds"]
    fd = next((other for other in others if os.fork() == 0), first)
    # It hints that so few slots leave the process idle, which is true and the point of a service time that is slept.
    logging.getLogger("ezthrottle_provider").setLevel(logging.ERROR)
    server = uvicorn.Server(
        uvicorn.Config(
            make(),
            lifespan="off",
            access_log=False,
            log_level="critical",  # it logs each slow reader that is cut off; errors of a handler are seen as answers
            timeout_keep_alive=_IDLE_FOR_S,
            timeout_graceful_shutdown=1,
        )
    )

    def end_with_parent() -> None:
        sys.stdin.read()
        server.should_exit = True

    threading.Thread(target=end_with_parent, daemon=True).start()
    server.run(sockets=[socket.socket(fileno=fd)])


if __name__ == "__main__":
    _main(json.loads(sys.argv[1]))
