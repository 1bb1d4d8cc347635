"""The API behind compose.yaml: a Flask app whose requests wait in the fair queues of gunicorn's FairWorker."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from flask import Flask

from ezthrottle_provider import Customer
from flask_ezthrottle import FairQueue

__all__ = ["app", "customer_of"]

ACCOUNTS: Final = {
    "demo-key-of-ada": Customer("ada", tier="pro"),
    "demo-key-of-bob": Customer("bob", tier="pro"),
    "demo-key-of-cleo": Customer("cleo", tier="free"),
}


def customer_of(key: str) -> Customer | None:
    """The customer of a key, or None for an unknown key. A real app would look it up in its database."""
    return ACCOUNTS.get(key)


app = Flask(__name__)
FairQueue(app, config=Path(__file__).with_name("ezthrottle.toml"))


@app.get("/items/<int:number>")
def item(number: int) -> dict[str, int]:
    time.sleep(0.02)  # what a database would take
    return {"number": number}
