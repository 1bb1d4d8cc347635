"""The app that ``test_lifecycles`` starts in each WSGI server; its config is the file beside it.

The file ``arrived`` gets a byte for each request, and ``/slow`` ends when there is a file ``released``.
"""

import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from ezthrottle_provider import WSGIFairQueue

__all__ = ["app"]


def site(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    if environ["PATH_INFO"] == "/file":
        large = Path("large")
        start_response("200 OK", [("Content-Length", str(large.stat().st_size))])
        return environ["wsgi.file_wrapper"](large.open("rb"))  # type: ignore[no-any-return]
    body = b"ok"
    if environ["PATH_INFO"] == "/slow":
        while not Path("released").exists():
            time.sleep(0.02)
        body = b"late"
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [] if environ["REQUEST_METHOD"] == "HEAD" else [body]


def app(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    with Path("arrived").open("ab") as arrived:
        arrived.write(b".")
    return queue(environ, start_response)


queue = WSGIFairQueue(site, config="ezthrottle.toml")
