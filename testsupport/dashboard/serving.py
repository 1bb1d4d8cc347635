"""Serves a dashboard on a real server, for a browser."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ezthrottle_provider.cli.page import PageServer

__all__ = ["LOGGED_IN", "TOKEN", "served"]

TOKEN = "a-token-of-sixteen-and-more"
LOGGED_IN = {"authorization": f"Bearer {TOKEN}"}


@contextmanager
def served(page: Any, host: str = "127.0.0.1") -> Iterator[str]:
    """Yield the address of a page."""
    with PageServer(page, host, 0) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        yield server.url
        server.shutdown()
        thread.join()
