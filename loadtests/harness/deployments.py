"""The servers that people deploy with, each started by its own command line, and the apps of ``sites`` in them.

with Placement() as placement, Fleet(Deployment(server="gthread-flask", limiter="fair"), placement) as fleet:
    connect to 127.0.0.1:fleet.port
"""

import json
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Final, Literal, NamedTuple

from .apps import OPTIONS

__all__ = ["COMMANDS", "ORDER_VARIABLE", "Deployment", "Order", "read_order"]

ORDER_VARIABLE: Final = "LOADTEST_DEPLOYMENT"  # holds an ``Order`` as JSON
_SITES: Final = "loadtests.harness.sites"
_IDLE_FOR_S: Final = 600  # a connection that the server closed between two requests would count as a failure
_GUNICORN: Final = f"gunicorn --bind fd://{{fd}} --keep-alive {_IDLE_FOR_S} --no-control-socket --log-level error"
# Not by --fd: it takes that for a unix socket, and responses then wait for the client's delayed acknowledgement.
_UVICORN: Final = (
    f"uvicorn --port {{port}} --timeout-keep-alive {_IDLE_FOR_S} --no-access-log --log-level error --lifespan off "
    "--factory"
)
COMMANDS: Final[Mapping[str, str]] = {
    "gthread-flask": f"{_GUNICORN} --worker-class gthread --threads {{threads}} {_SITES}:flask()",
    "gthread-django": f"{_GUNICORN} --worker-class gthread --threads {{threads}} {_SITES}:django_wsgi()",
    "gevent-flask": f"{_GUNICORN} --worker-class gevent {_SITES}:flask()",
    # Without a higher limit it accepts a hundred connections, idle ones included, and a flood alone has more.
    "waitress-flask": (
        f"waitress-serve --listen 127.0.0.1:{{port}} --threads {{threads}} --connection-limit 1000 "
        f"--channel-timeout {_IDLE_FOR_S} --call {_SITES}:flask"
    ),
    "uvicorn-django": f"{_UVICORN} {_SITES}:django_asgi",
    "granian-starlette": (
        f"granian --host 127.0.0.1 --port {{port}} --interface asgi --no-log --factory {_SITES}:starlette"
    ),
}
_OTHER_COMMANDS: Final[Mapping[str, str]] = {
    "uvicorn-starlette": f"{_UVICORN} {_SITES}:starlette",
    "fair-flask": f"{_GUNICORN} --workers 4 -k gunicorn_ezthrottle.FairWorker {_SITES}:flask()",
    "fair-django": f"{_GUNICORN} --workers 4 -k gunicorn_ezthrottle.FairWorker {_SITES}:django_wsgi()",
    "sync-flask": f"{_GUNICORN} --workers 4 {_SITES}:flask()",
    "sync-django": f"{_GUNICORN} --workers 4 {_SITES}:django_wsgi()",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Deployment:
    """A server's command, and the limiter in front of its app. ``options`` are those of the middleware.

    With ``workers``, an app of ``sites`` works on this many requests at once, as one with a database pool does.

    Where requests are threads it has 32 of them, which is what we recommend for eight slots: those that do not run a
    request let one wait, or refuse it.
    """

    launcher: ClassVar[str] = __name__

    server: str
    limiter: Literal["fair", "fifo", "none"]
    slots: int = 8
    threads: int = 32
    workers: int = 0
    options: Mapping[str, Any] = field(default_factory=dict)


class Order(NamedTuple):
    """What an app needs to know of its ``Deployment``."""

    limiter: str
    slots: int
    workers: int
    options: dict[str, Any]


def read_order() -> Order:
    """In a server's process, return the order with all options of the middleware, and silence expected warnings."""
    # It hints that so few slots leave the process idle, which is true and the point of a service time that is slept.
    logging.getLogger("ezthrottle_provider").setLevel(logging.ERROR)
    logging.getLogger("waitress.queue").setLevel(logging.ERROR)  # a line for each request that finds no free thread
    order = Order(*json.loads(os.environ[ORDER_VARIABLE]))
    # Otherwise a server would start from what the previous trial has reported about its flood.
    namespace = f"loadtest-{os.getpgid(0)}"
    return order._replace(options={**OPTIONS, "namespace": namespace, "max_concurrent": order.slots, **order.options})


def _main(order: dict[str, Any]) -> None:
    """Start a server for each socket, and end them all with whoever ordered them."""
    if order["core"] is not None:
        os.sched_setaffinity(0, {order["core"]})
    environment = {**os.environ, ORDER_VARIABLE: json.dumps([order[kind] for kind in Order._fields])}
    command = {**COMMANDS, **_OTHER_COMMANDS}[order["server"]]
    for fd in order["fds"]:
        listener = socket.socket(fileno=fd)
        program, *arguments = command.format(fd=fd, port=listener.getsockname()[1], threads=order["threads"]).split()
        fds = [fd]
        if "{port}" in command:  # it opens a socket of its own there
            listener.close()
            fds = []
        path = Path(sys.executable).with_name(program)
        subprocess.Popen([path, *arguments], env=environment, stdin=subprocess.DEVNULL, pass_fds=fds)
    sys.stdin.read()
    os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    _main(json.loads(sys.argv[1]))
