"""One proxy for all destinations: nothing goes around it, or around the address guard, without a warning."""

from typing import Any

import pytest

from ezthrottle_provider import Step, StepType
from ezthrottle_provider.config.outbound import examine_outbound
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api
from testsupport.outbound.fixtures import Clients

PROXY = {"name": "egress", "proxy": "http://proxy.example:3128"}


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.*"])
def test_an_entry_without_routes_keeps_the_proxy_for_jobs_webhooks_and_frugal_steps(
    clients: Clients, destination: API, host: str
) -> None:
    with api() as proxy:
        destinations = {host: {"rps": 1000}, "*": {"routes": [{**PROXY, "proxy": proxy.url}]}}
        owner, peer = clients(destinations=destinations), clients(destinations=destinations)
        owner.submit_job(url=f"{destination.url}/job", webhook_url=f"{destination.url}/hook")
        until(lambda: len(proxy.calls + destination.calls) == 2)
        for client in (owner, peer):
            assert Step(client).url(f"{destination.url}/frugal").type(StepType.FRUGAL).execute()["executed_locally"]
        assert (["/job", "/hook", "/frugal", "/frugal"], []) == (proxy.paths, destination.paths)


def test_direct_route_bypasses_the_proxy_with_a_warning(
    clients: Clients, destination: API, closed_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    exempt = {"routes": [{"name": "direct"}]}
    client = clients(destinations={"127.0.0.1": exempt, "*": {"routes": [{**PROXY, "proxy": closed_url}]}})
    assert client.queue_and_wait(destination.url, timeout=5).ok
    assert 'bypasses the proxy of "*"' in caplog.text


@pytest.mark.parametrize(
    ("pattern", "routes", "expected"),
    [
        ("*", [], []),
        ("*", [{**PROXY, "proxy": "http://another.example"}], []),
        ("*", [{"name": "direct"}], ["W042"]),
        ("*.example.com", [PROXY, {"name": "fra", "url": "https://eu.example.com"}], ["W042"]),
        ("*.example.org", [{"name": "direct"}], []),
    ],
)
def test_a_route_around_the_proxy_gets_a_warning(pattern: str, routes: list[Any], expected: list[str]) -> None:
    destinations = {"api.example.com": {"routes": routes}, pattern: {"routes": [PROXY]}}
    assert expected == [one.id for one in examine_outbound(environ={}, destinations=destinations).warnings]


@pytest.mark.parametrize(
    "guard", [{"allow_private": False}, {"deny_hosts": ["127.0.0.1"]}, {"allow_hosts": ["a.test"]}]
)
def test_frugal_steps_obey_the_address_guard_in_every_client_of_a_store(
    clients: Clients, destination: API, guard: dict[str, Any]
) -> None:
    for client in (clients(**guard), clients(**guard)):
        Step(client).url(destination.url).type(StepType.FRUGAL).execute()
    assert [] == destination.paths
