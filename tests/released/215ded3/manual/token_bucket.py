"""A plan's burst starts at once and then refills at its rate. Static files need none of it."""

from flask import Flask

from ezthrottle_provider import Customer
from ezthrottle_provider.testing import FakeClock
from flask_ezthrottle import FairQueue

app = Flask(__name__)
clock = FakeClock()
queue = FairQueue(app, resolve=Customer, tiers={"default": {"rps": 1, "burst": 3}}, max_wait=0, clock=clock)
queue.exempt_static(app)
app.get("/")(lambda: "ok")

for path in ("/", "/static/missing.css", "/"):
    print(path, [app.test_client().get(path, headers={"x-api-key": "anna"}).status_code for _ in range(4)])
    clock.advance(1.0)
