"""Small apps with metrics, each in a real server, for tests of what several apps share."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from testsupport.helpers import unused_port
from testsupport.servers import Listening, listening

GUNICORN = "gunicorn --no-control-socket --graceful-timeout 1 --bind 127.0.0.1:{port}"
WAITRESS = "waitress --listen 127.0.0.1:{port}"

_SOURCE = """
import os
from ezthrottle_provider import Provider, WSGIFairQueue
from ezthrottle_provider.metrics import MetricsApp

provider = Provider()
metrics = MetricsApp(provider)

def NAME(environ, start_response):
    if environ["PATH_INFO"] == "/metrics":
        return metrics(environ, start_response)
    start_response("200 OK", [])
    return [b"%d" % os.getpid()]

app = other = WSGIFairQueue(NAME, provider=provider)
"""


def write_app(file: Path, name: str) -> None:
    """Write an app whose one view has this name, and responds with its process id."""
    file.parent.mkdir(exist_ok=True)
    file.write_text(_SOURCE.replace("NAME", name))


@contextmanager
def serving(folder: Path, command: str) -> Iterator[Listening]:
    port = unused_port()
    with listening(folder, port, sys.executable, "-m", *command.format(port=port).split()) as server:
        yield server
