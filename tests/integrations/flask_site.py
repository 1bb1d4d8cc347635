"""A Flask app as servers load it; ``/state`` reports the state of its queue.

Between ``/hold`` and ``/release``, ``/work`` does not end and ``/stream`` stops after its first chunk. The rest of the
config comes from the environment.
"""

import os
import threading
from collections.abc import Iterator
from pathlib import Path

from flask import Flask, Response, request, send_file, stream_with_context

from flask_ezthrottle import FairQueue

__all__ = ["app"]

CHUNK = b"x" * 2_000  # a large one lends its slot to a waiting request if sending it takes a while

app = Flask(__name__)
queue = FairQueue(app, max_concurrent=2, max_wait=60, trust_keys=True)
served: list[None] = []  # one for each request that reached ``work``
released = threading.Event()
released.set()


@app.get("/hold")
@app.get("/release")
@queue.exempt
def switch() -> str:
    (released.clear if request.path == "/hold" else released.set)()
    return ""


@app.get("/work")
def work() -> str:
    served.append(None)
    released.wait()
    return "done\n"


@app.get("/stream")
def stream() -> Response:
    def chunks() -> Iterator[bytes]:
        for _ in range(3):
            yield CHUNK
            released.wait()

    return Response(stream_with_context(chunks()))


@app.get("/file")
def file() -> Response:
    return send_file(Path(__file__))


@app.get("/broken")
def broken() -> str:
    raise LookupError("expected failure")


@app.get("/state")
@queue.exempt
def state() -> dict[str, object]:
    (pool,) = queue.provider.snapshot().pools
    server = queue.provider.runtime.hosting.server
    return {
        "in_flight": pool.in_flight,
        "waiting": pool.waiting,
        "server": server and [server.name, server.threads],
        "process": os.getpid(),
        "served": len(served),
    }
