"""The log names the quota that has rejected a request, and where it is set."""

import pytest
from flask import Flask, request

from ezthrottle_provider import Customer, Provider, WSGIFairQueue, set_customer, take_quota

pytestmark = pytest.mark.unit


@pytest.mark.parametrize("enforce", [True, False])
@pytest.mark.parametrize(
    ("tier", "route", "own", "expected"),
    [
        ("9/day;1/hour", "9/hour", None, "'1/hour' of the tier 'free'"),
        ("9/day", "1/hour", None, "'1/hour' of the route '/work'"),
        ("9/day", "9/hour", "1/hour", "'1/hour' of the customer"),
        ("1 exports/hour", "9/hour", None, "'1 exports/hour' of the tier 'free'"),
    ],
)
def test_log_names_the_quota_that_rejects(caplog, tier, route, own, expected, enforce):
    provider = Provider(tiers={"free": {"quota": tier}}, routes=[{"path": "/work", "quota": route}], enforce=enforce)
    app = Flask("example")
    app.wsgi_app = WSGIFairQueue(app.wsgi_app, provider=provider)

    @app.get("/work")
    def work():
        set_customer(request, Customer("acme", tier="free", quota=own))
        take_quota(request, {"exports": 1})
        return ""

    for _ in range(2):
        app.test_client().get("/work", headers={"x-api-key": "k"}, buffered=True)
    provider.close()

    ending = f"{expected}. Its further rejections are logged as one total a minute."
    assert [ending] == [line.partition("Quota: ")[2] for line in caplog.messages if "1 request of" in line]
