"""The customers of a shared queue each have the tier's concurrency limit, or that of an operator."""

from flask import Flask

from ezthrottle_provider import Customer
from flask_ezthrottle import FairQueue

app = Flask(__name__)
tiers = {"free": {"shared_queue": True, "max_concurrent": 2}}
queue = FairQueue(app, resolve=lambda key: Customer(key, tier="free"), tiers=tiers, max_concurrent=16, max_wait=0)
app.get("/report")(lambda: iter(["head", "rows"]))
queue.provider_of(app).limit("cleo", max_concurrent=1)

# A response holds its slot until it is read or closed.
responses = {}
for name in ("anna", "ben", "cleo"):
    responses[name] = [app.test_client().get("/report", headers={"x-api-key": name}) for _ in range(3)]
    print(name, [response.status_code for response in responses[name]])
