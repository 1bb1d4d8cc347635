"""The app that ``test_wsgi_servers`` starts in each WSGI server; its config is the file beside it."""

from __future__ import annotations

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
        time.sleep(1.0)
        body = b"late"
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [] if environ["REQUEST_METHOD"] == "HEAD" else [body]


app = WSGIFairQueue(site, config="ezthrottle.toml")
