"""A Flask app with a fair queue for every customer, configured by the file beside it.

Start it:   gunicorn --chdir examples/flask_app -k gunicorn_ezthrottle.FairWorker --threads 8 app:app
Try it:     curl -i -H 'x-api-key: e66bf550d9593ce6ae363b3b6148b8ab' http://127.0.0.1:8000/report
            curl -iN -H 'x-api-key: 76e1bc8fc714fb1f54cf19ca65492e26' http://127.0.0.1:8000/stream
            curl -Z -H 'x-api-key: 76e1bc8fc714fb1f54cf19ca65492e26' 'http://127.0.0.1:8000/export?[1-9]'

X-EZTHROTTLE-RPS is the customer's present rate. The last command makes nine requests at once, more than the rate
allows: some wait, and some are rejected.
"""

import time
from collections.abc import Iterator
from pathlib import Path

from flask import Flask, Response, stream_with_context

from flask_ezthrottle import FairQueue, QueueFull

__all__ = ["app"]

app = Flask(__name__)
queue = FairQueue(app, config=Path(__file__).with_name("ezthrottle.toml"))


@app.get("/report")
def report() -> dict[str, int]:
    time.sleep(0.02)  # what a database would take
    return {"rows": 42}


@app.get("/export")
@queue.policy(cost=10)
def export() -> dict[str, int]:
    """Takes as long as a report, but causes more work elsewhere, so it costs more."""
    time.sleep(0.02)
    return {"rows": 10_000}


@app.get("/stream")
@queue.policy(hold="first-byte")
def stream() -> Response:
    """A stream that releases its slot at its first byte."""

    def lines() -> Iterator[str]:
        for number in range(5):
            yield f"line {number}\n"
            time.sleep(0.2)

    return Response(stream_with_context(lines()), mimetype="text/plain")


@app.get("/health")
def health() -> str:
    return "ok"


@app.errorhandler(429)
def too_busy(error: QueueFull) -> tuple[dict[str, object], int]:
    """A custom response; without this handler it is a problem+json document."""
    return {"error": error.refusal.reason, "try_again_in_s": error.retry_after}, 429
