"""Runs the job server's app in a thread, on loopback."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import httpx
import uvicorn

OPERATOR_KEY = "the-operators-key-in-tests"
AS_OPERATOR = {"authorization": f"Bearer {OPERATOR_KEY}"}

Servers = Callable[..., httpx.Client]
"""The type of the ``servers`` fixture."""


@contextmanager
def serving(app: Any) -> Iterator[str]:
    """Serve an app until the block ends; yields its URL."""
    config = uvicorn.Config(
        app, host="127.0.0.1", port=0, lifespan="on", log_level="error", timeout_graceful_shutdown=1
    )
    server = uvicorn.Server(config)
    server.install_signal_handlers = lambda: None  # type: ignore[attr-defined]
    thread = threading.Thread(target=server.run)
    thread.start()
    try:
        while not server.started:
            assert thread.is_alive(), "the server did not start"
            thread.join(0.01)
        yield f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
    finally:
        server.should_exit = True
        thread.join()
