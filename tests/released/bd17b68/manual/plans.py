"""A Flask app with plans, a quota on failed logins, tokens, a refund, and an operator who steps in."""

from pathlib import Path

from flask import Flask, request

from ezthrottle_provider import Customer, set_cost, set_customer
from ezthrottle_provider.testing import FakeClock
from flask_ezthrottle import FairQueue

Path("ezthrottle.toml").write_text("""
[inbound]
max_wait = 0

[inbound.tiers.free]
quota = "3/day"
shared_queue = true

[inbound.tiers.pro]
quota = ["60/minute", "2000 tokens/day"]
weight = 4
max_concurrent = 10

[[inbound.routes]]
path = "/login"
quota = "2/minute"
quota_statuses = [401, 403]
strategy = "moving-window"
""")
PLANS = {"anna": "pro", "ben": "free", "cleo": "free"}

app = Flask(__name__)
clock = FakeClock()
provider = FairQueue(app, config="ezthrottle.toml", clock=clock).provider_of(app)


@app.get("/items")
def items():
    name = request.headers["x-api-key"]
    set_customer(request, Customer(name, tier=PLANS[name]))
    return "tea"


@app.get("/summarize")
def summarize():
    text = items()
    set_cost(request, {"tokens": 1200})
    return text


@app.get("/login")
def login():
    return "", 200 if "right" in request.args else 401


def show(label, path, key, times):
    headers = {"x-api-key": key} if key else {}
    print(label, [app.test_client().get(path, headers=headers, buffered=True).status_code for _ in range(times)])


show("free", "/items", "ben", 4)
show("another free customer", "/items", "cleo", 1)
show("pro", "/items", "anna", 4)
show("tokens", "/summarize", "anna", 3)
show("a route without tokens", "/items", "anna", 1)
provider.credit("anna", {"tokens": 1200})
print("refunded", [(quota.unit, quota.amount, quota.used, quota.left) for quota in provider.usage("anna")])
show("right password", "/login?right", "", 3)
show("wrong password", "/login", "", 3)

clock.advance(86_400)
show("next day", "/items", "ben", 1)
provider.pause("tier:free")
show("paused", "/items", "ben", 1)
provider.resume("tier:free")
show("resumed", "/items", "ben", 1)
provider.limit("anna", rps=1)
show("limited", "/items", "anna", 3)
provider.limit("anna")
show("as in the config", "/items", "anna", 3)
provider.off()
show("off", "/items", "ben", 3)
provider.on()
show("on", "/items", "ben", 1)
