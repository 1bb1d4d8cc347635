"""Only a move to another route uses up ``max_reroutes``."""

import pytest
from aiohttp import web

from ezthrottle_provider.outbound.rules.retry import failover
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients, stores


@stores("sqlite", "redis", extended=("cluster",))
@pytest.mark.parametrize(
    ("statuses", "final"), [([429, 429, 429, 404], 200), ([429, 404, 429, 404], 404)], ids=["left", "used up"]
)
def test_429s_neither_use_up_nor_renew_reroutes(
    clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch, statuses: list[int], final: int
) -> None:
    # A slow response must not mark a route down.
    monkeypatch.setattr(failover, "_FAILURE_THRESHOLD", 1_000)
    destination.responses.extend(web.Response(status=status, headers={"Retry-After": "0.01"}) for status in statuses)
    routes = [{"name": name, "url": f"{destination.url}/{name}"} for name in "abc"]
    client = clients(destinations={"127.0.0.1": {"routes": routes}})
    policy = {"max_reroutes": 1, "reroute_codes": [404]}
    assert final == client.queue_and_wait(destination.url, retry_policy=policy, timeout=30).status_code
