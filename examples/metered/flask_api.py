"""A Flask app that names its customers itself, and sells words by the hour.

Start it:   gunicorn --chdir examples/metered -k gunicorn_ezthrottle.FairWorker --threads 8 flask_api:app
Try it:     curl -i -H 'authorization: Bearer demo-key-of-bob' 'http://127.0.0.1:8000/shout?text=a+b+c+d+e'

RateLimit says how many words are left. bob has ten, so his third request gets a 429.
"""

from pathlib import Path

from accounts import account_of
from flask import Flask, abort, request

from ezthrottle_provider import set_cost, set_customer
from flask_ezthrottle import FairQueue

__all__ = ["app"]

app = Flask(__name__)
FairQueue(app, config=Path(__file__).with_name("ezthrottle.toml"))


@app.before_request
def authenticate() -> None:
    account = account_of(request.headers.get("authorization"))
    if account is None:
        abort(401)
    set_customer(request, account)  # raises if a quota is used up


@app.get("/shout")
def shout() -> dict[str, str]:
    text = request.args.get("text", "")
    set_cost(request, {"words": len(text.split())})
    return {"text": text.upper()}
