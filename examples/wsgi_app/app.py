"""A WSGI app without a framework, behind a gateway that has verified its customers.

Start it:   gunicorn --chdir examples/wsgi_app -k gunicorn_ezthrottle.FairWorker --threads 8 app:app
Try it:     curl -i -H 'x-customer: acme' -H 'x-forwarded-for: 198.51.100.7' http://127.0.0.1:8000/report
            curl -i http://127.0.0.1:8000/health     # passes untouched

Here curl acts as the gateway. X-EZTHROTTLE-RPS and X-EZTHROTTLE-MAX-CONCURRENT are the customer's current rate.
"""

import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from ezthrottle_provider import WSGIFairQueue

__all__ = ["app"]


def api(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    """Any WSGI app: Bottle, Falcon, Pyramid, or a function."""
    if environ["PATH_INFO"] == "/report":
        time.sleep(0.02)  # what a database would take
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [b"42 rows\n"]


app = WSGIFairQueue(api, config=Path(__file__).with_name("ezthrottle.toml"))
