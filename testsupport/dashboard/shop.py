"""A shop with a pool of 15 database connections, a dashboard with buttons, and no Redis. Responses name the worker.

``asgi_app()`` and ``wsgi_app()`` create it. While the file ``locked`` exists, the rows of acme are locked.
"""

import os
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from sqlalchemy import QueuePool, create_engine

from ezthrottle_provider import Provider, set_customer
from testsupport.dashboard.serving import TOKEN
from testsupport.helpers import ROOT, unused_port
from testsupport.launcher import Launched

GUNICORN = "gunicorn --no-control-socket --graceful-timeout 2 --workers 2 --bind 127.0.0.1:{port}"
ASGI = "testsupport.dashboard.shop:asgi_app"
WSGI = "testsupport.dashboard.shop:wsgi_app()"
SERVERS = {
    "uvicorn": f"uvicorn --workers 2 --port {{port}} --log-level warning --factory {ASGI}",
    "uvicorn in gunicorn": f"{GUNICORN} --reuse-port -k uvicorn_worker.UvicornWorker {ASGI}()",
    "sync": f"{GUNICORN} {WSGI}",
    "preloaded threads": f"{GUNICORN} --preload --reuse-port --threads 32 {WSGI}",
    "FairWorker": f"{GUNICORN} --threads 16 -k gunicorn_ezthrottle.FairWorker {WSGI}",
}
_QUERY_S = {"items": 0.05, "search": 0.2, "export": 6.0}


@contextmanager
def shop(server: str, folder: Path, **variables: str) -> Iterator[tuple[Launched, int]]:
    """Run two workers in a folder, and yield the server and its port."""
    port = unused_port()
    command = [sys.executable, "-m", *SERVERS[server].format(port=port).split()]
    environment = {**os.environ, "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'integrations'}", **variables}
    with Launched(command, cwd=folder, env=environment) as launched:
        launched.wait_for_port(port)
        yield launched, port


def _handler() -> Any:
    engine = create_engine("sqlite:///shop.db", poolclass=QueuePool, pool_size=15, max_overflow=0)

    def handle(request: Any, kind: str) -> str:
        customer = request.headers["x-api-key"]
        set_customer(request, customer)
        with engine.connect():
            time.sleep(_QUERY_S[kind])
            while customer == "acme" and Path("locked").exists():
                time.sleep(0.1)
        return str(os.getpid())

    return handle


def asgi_app() -> Any:
    from starlette.applications import Starlette
    from starlette.responses import Response
    from starlette.routing import Mount, Route

    from starlette_ezthrottle import FairQueueMiddleware

    handle = _handler()
    provider = Provider()
    routes = [Route(f"/{kind}", lambda request, kind=kind: Response(handle(request, kind))) for kind in _QUERY_S]
    app = Starlette(routes=[*routes, Mount("/-/queue", provider.page(token=TOKEN, actions=True))])
    app.add_middleware(FairQueueMiddleware, provider=provider)
    return app


def wsgi_app() -> Any:
    from flask import Flask, request
    from werkzeug.middleware.dispatcher import DispatcherMiddleware

    from flask_ezthrottle import FairQueue

    handle = _handler()
    app = Flask(__name__)
    for kind in _QUERY_S:
        app.add_url_rule(f"/{kind}", kind, lambda kind=kind: handle(request, kind))
    page = FairQueue(app).provider_of(app).page(token=TOKEN, actions=True)
    app.wsgi_app = DispatcherMiddleware(app.wsgi_app, {"/-/queue": page})
    return app


def ask(port: int, customer: str) -> tuple[int, str]:
    """Send a request on a new connection, and return its status and its body."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("GET", "/items", headers={"x-api-key": customer})
        response = connection.getresponse()
        return response.status, response.read().decode()


def ask_all_workers(port: int, customer: str) -> set[int]:
    """Return the statuses of a customer's requests, sent among those of another until both workers have answered."""
    workers: set[str] = set()
    statuses: set[int] = set()
    deadline = time.monotonic() + 60.0
    with ThreadPoolExecutor(8) as threads:
        while len(workers) < 2:
            assert time.monotonic() < deadline, "only one worker answers"
            answers = list(threads.map(partial(ask, port), [customer, "witness"] * 16))
            statuses.update(status for status, _ in answers[::2])
            workers.update(body for status, body in answers[1::2] if status == 200)
    return statuses
