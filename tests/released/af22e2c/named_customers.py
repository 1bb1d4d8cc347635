"""A handler names its customer and takes from a quota; an operator reads the usage, changes a tier, and switches."""

from flask import Flask, request

from ezthrottle_provider import Customer, set_cost, set_customer, take_quota
from ezthrottle_provider.instrumentation import QuotaNearlyUsed
from ezthrottle_provider.testing import FakeClock
from flask_ezthrottle import FairQueue

app = Flask(__name__)
tiers = {"default": {"quota": ["2 signups/month", "1000 tokens/day"]}, "pro": {"quota": "3 signups/month"}}
queue = FairQueue(
    identify="header:x-api-key", tiers=tiers, timezone="UTC", billing_day=15, state_dir=".", clock=FakeClock()
)


@app.before_request
def log_in():
    set_customer(request, Customer("acme", tier=tier))


@app.get("/summary")
def summary():
    set_cost(request, {"tokens": 900})
    return "short"


@app.get("/signup")
def signup():
    take_quota(request, {"signups": 1})
    return "welcome"


queue.init_app(app)
provider = queue.provider_of(app)
events = []
provider.hooks.add(events.append)
tier = "default"


def ask(page):
    with app.test_client().get(page, headers={"x-api-key": "a key of acme"}) as response:
        return response.status_code


assert [200, 200, 429] == [ask("/signup") for _ in range(3)]
assert 200 == ask("/summary")
assert {"signups": 0, "tokens": 100} == {quota.unit: quota.left for quota in provider.usage("acme")}
assert {"signups", "tokens"} == {event.unit for event in events if isinstance(event, QuotaNearlyUsed)}
tier = "pro"
provider.change(Customer("acme", tier=tier))
assert [200, 429] == [ask("/signup") for _ in range(2)]
assert provider.off()
assert 200 == ask("/signup")
assert provider.on()
assert 429 == ask("/signup")
