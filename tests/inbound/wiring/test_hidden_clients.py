"""W010 needs evidence of a proxy that a caller from the internet cannot forge."""

import pytest

from ezthrottle_provider import Provider
from ezthrottle_provider.config import load
from ezthrottle_provider.inbound.identity.hidden_clients import HiddenClients

pytestmark = pytest.mark.unit


def scope_of(peer, **headers):
    encoded = [(name.replace("_", "-").encode(), value.encode()) for name, value in headers.items()]
    return {"type": "http", "client": (peer, 0), "headers": encoded}


@pytest.mark.parametrize(
    ("peer", "forwarded", "options", "proxy"),
    [
        ("10.0.0.5", "198.51.100.{}", {}, "10.0.0.5"),
        ("169.254.1.1", "198.51.100.{}", {}, "169.254.1.1"),
        ("100.64.0.9", "198.51.100.{}", {}, "100.64.0.9"),
        ("fd00::5", "2001:db8::{}", {}, "fd00::5"),
        ("::ffff:10.0.0.5", "198.51.100.{}", {}, "10.0.0.5"),
        ("10.0.0.5", "198.51.100.{}", {"trusted_proxies": ["192.168.0.0/16"]}, "10.0.0.5"),
        ("10.0.0.5", "198.51.100.{}, 10.0.0.5", {}, "10.0.0.5"),  # uvicorn has removed the first of two proxies
        ("203.0.113.9", "198.51.100.{}", {}, None),
        ("172.32.0.1", "198.51.100.{}", {}, None),
        ("10.0.0.5", "198.51.100.{}, 10.9.9.9, 203.0.113.9", {"trusted_proxies": ["10.0.0.5"]}, None),
        ("10.0.0.5", "10.1.1.{}", {"trusted_proxies": ["10.0.0.5"]}, None),  # clients in a private network
        ("10.0.0.5", "10.1.1.{}", {"trusted_proxies": ["10.0.0.0/8"]}, None),
        ("10.1.1.1", "10.1.1.1, 10.0.0.{}", {}, None),  # the server has taken the client from the header
        ("10.0.0.5", "198.51.100.1", {}, None),
        ("10.0.0.5", "unknown-{}", {}, None),
        ("127.0.0.1", "198.51.100.{}", {}, None),  # a test client in a test run
        ("10.0.0.5", "198.51.100.{}", {"trust_keys": True}, None),  # no caller is anonymous
    ],
)
def test_only_a_private_address_that_forwards_for_several_anonymous_clients_is_named(
    caplog, peer, forwarded, options, proxy
):
    provider = Provider(**options)
    caplog.clear()
    for number in range(2, 250):
        provider.runtime.identity.identify(scope_of(peer, x_forwarded_for=forwarded.format(number), x_api_key="key"))
    assert [proxy] * bool(proxy) == [line.split()[1] for line in caplog.messages if line.startswith("W010")]


def test_a_proxy_is_found_although_its_probes_came_first_and_few_requests_are_looked_at():
    warnings = []
    clients = HiddenClients(load(environ={}), warnings.append)
    assert 99 == sum(clients.observe(scope_of("10.0.0.5"), 0.0) for _ in range(1_000))
    for number in range(3):
        clients.observe(scope_of("10.0.0.5", x_forwarded_for=f"198.51.100.{number}"), 60.0)
    assert 1 == len(warnings)
    assert not clients.observe(scope_of("10.0.0.6", x_forwarded_for="198.51.100.1"), 120.0)
