"""The customers of a shared queue have one concurrency limit together."""

from flask import Flask

from ezthrottle_provider import Customer
from flask_ezthrottle import FairQueue

app = Flask(__name__)
tiers = {"free": {"shared_queue": True, "max_concurrent": 2, "max_concurrent_total": 3}}
FairQueue(app, resolve=lambda key: Customer(key, tier="free"), tiers=tiers, max_concurrent=16, max_wait=0)
app.get("/report")(lambda: iter(["head", "rows"]))

# A response holds its slot until it is read or closed.
responses = {}
for name in ("anna", "ben", "cleo"):
    responses[name] = [app.test_client().get("/report", headers={"x-api-key": name}) for _ in range(3)]
    print(name, [response.status_code for response in responses[name]])
