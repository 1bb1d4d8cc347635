"""Neither an invalid plan nor a key in another header lifts a limit without a word."""

import pytest

from ezthrottle_provider import ASGIFairQueue, Customer, Provider
from ezthrottle_provider.testing import FakeClock
from testsupport.helpers import until
from testsupport.inbound.asgi_calls import Exchange, hello


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("fields", "served"),
    [
        ({"quota": "2/hour", "timezone": "Mars/Olympus"}, 2),
        ({"quota": "2/hour", "tier": 3, "weight": 0}, 2),
        ({"tier": "free", "billing_day": 0, "priority": None}, 1),
        ({"tier": None}, 3),
        ({"tier": 3}, 0),
        ({"quota": "None/month"}, 0),
        ({"quota": "-5/month"}, 0),
        ({"quota": 0}, 0),
        ({"id": 1.5, "tier": "free"}, 0),
        ({"id": None}, 5),
    ],
)
async def test_an_invalid_customer_keeps_its_valid_limits_or_is_rejected(fields, served, is_async, caplog):
    def resolve(key):
        return Customer(**{"id": "acme", **fields})

    async def resolve_async(key):
        return resolve(key)

    tiers = {"free": {"quota": "1/hour"}, "default": {"quota": "3/hour"}}
    app = ASGIFairQueue(hello, resolve=resolve_async if is_async else resolve, tiers=tiers, clock=FakeClock())
    assert served == [(await Exchange(key=b"key").through(app)).status for _ in range(5)].count(200)
    until(lambda: "a customer's" in caplog.text)


def identify(provider, headers, times):
    for _ in range(times):
        provider.runtime.identity.identify({"type": "http", "headers": headers, "client": ("192.0.2.1", 1)})


@pytest.mark.parametrize("options", [{"resolve": Customer}, {"trust_keys": True}])
@pytest.mark.parametrize(
    ("place", "header", "advice"),
    [
        ("header:x-api-key", (b"authorization", b"Bearer s3cret"), 'identify = "bearer"'),
        ("header:x-api-key", (b"Api-Key", b"s3cret"), 'identify = "header:api-key"'),
        ("bearer", (b"authorization", b"Token s3cret"), 'identify = "header:authorization"'),
        ("bearer", (b"x-api-key", b"s3cret"), 'identify = "header:x-api-key"'),
        ("bearer", (b"idempotency-key", b"s3cret"), "such as in a cookie"),
    ],
)
def test_the_log_names_the_header_in_which_requests_have_their_keys(options, place, header, advice, caplog):
    provider = Provider(identify=place, **options)
    identify(provider, [], 5)
    identify(provider, [header], 300)
    [warning] = [line for line in caplog.messages if "W027" in line]
    assert advice in warning
    assert "s3cret" not in caplog.text


def test_other_credentials_beside_keys_in_the_right_place_are_no_warning(caplog):
    provider = Provider(resolve=Customer)
    identify(provider, [(b"x-api-key", b"key")], 1)
    identify(provider, [(b"authorization", b"Basic s3cret")], 300)
    assert "W027" not in caplog.text
