"""No user gets the token or the result of another."""

import pytest

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.outbound.jobs.parsing import parse

HASHED = {"url": "https://api.example.com/me", "method": "GET", "idempotent_strategy": "hash"}


def test_a_headers_function_tells_the_users_of_two_tenants_apart(servers, keyring, destination):
    calls = []
    host = destination.url.removeprefix("http://")
    url = str(servers(destinations={host: {"headers": lambda call: calls.append(call) or {}}}).base_url)
    for tenant, user in (("acme", "anna"), ("globex", "anna"), ("a", "b/anna"), ("a/b", "anna")):
        with EZThrottle(keyring.create(tenant)[1], url=url) as client:
            client.wait(client.submit_job(url=destination.url, method="GET", user_id=user)["job_id"], timeout=20)

    assert 4 == len({call.user for call in calls})
    assert ("acme", "anna") == (calls[0].tenant, calls[0].user_id)


def digest(headers, **fields):
    return parse({**HASHED, "headers": {"Authorization": "Bearer platform", **headers}, **fields}).digest()


@pytest.mark.parametrize(
    "name", ["Private-Token", "Stripe-Account", "Cookie", "OpenAI-Organization", "X-API-Key", "X-Act-As", "Sudo"]
)
def test_a_header_that_may_name_an_account_separates_hashed_jobs(name):
    assert digest({name: "anna"}) != digest({name: "ben"})
    assert digest({name: "anna"}) == digest({name.lower(): "anna"})
    assert digest({name: "anna"}, idempotent_key="17") == digest({name: "ben"}, idempotent_key="17")


@pytest.mark.parametrize(
    "name", ["Content-Type", "Accept", "User-Agent", "traceparent", "X-Request-Id", "Date", "X-Amzn-Trace-Id"]
)
def test_a_header_of_the_format_or_the_attempt_leaves_the_stored_hash_as_it_is(name):
    assert digest({}, idempotent_key="17") == digest({name: "1"})
