"""The limits of destinations and tenants apply on every route, from the first request on."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest
from aiohttp import web

from ezthrottle_provider.job_server.app import make_app
from ezthrottle_provider.keys.keyring import Keyring
from ezthrottle_provider.keys.storage import FileKeyStorage
from tests.job_server.api_calls import events, job
from testsupport.helpers import until
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import stores
from testsupport.outbound.job_server import Servers, serving

BUDGET = {"127.0.0.1": {"budget": ["2/hour"], "rps": 1000}}


@stores("sqlite", "redis")
def test_the_proxy_enforces_a_budget_across_servers(
    servers: Servers, destination: API, receiver: API, store_config: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = [servers(destinations=BUDGET)]
    pair.append(servers(destinations=BUDGET) if "namespace" in store_config else pair[0])
    for number, server in enumerate(pair):
        assert server.post("/proxy", json=job(destination, receiver, str(number), webhook_url="")).json()["ok"]
    monkeypatch.setattr("ezthrottle_provider.job_server.proxy_api._POLL_S", 0.05)
    for number, server in enumerate(pair, 2):
        with server.stream("POST", "/proxy", json=job(destination, receiver, str(number))) as response:
            assert "domain_degraded" == next(events(response))[1]["reason"]
    assert 2 == len(destination.calls)


def test_the_proxy_enforces_max_concurrent(servers: Servers, destination: API, receiver: API) -> None:
    async def slowly(_: web.Request) -> web.Response:
        await asyncio.sleep(0.1)
        return web.Response()

    destination.always = slowly
    server = servers(destinations={"127.0.0.1": {"max_concurrent": 1}})
    started_at = time.monotonic()
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda key: server.post("/proxy", json=job(destination, receiver, key)), "abc"))
    assert destination.calls[2].at - started_at >= 0.2


def test_the_proxy_waits_for_a_slow_response_and_relays_a_500(
    servers: Servers, destination: API, receiver: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slowly(_: web.Request) -> web.Response:
        await asyncio.sleep(0.3)
        return web.Response(status=500, text="broken")

    monkeypatch.setattr("ezthrottle_provider.job_server.proxy_api._POLL_S", 0.05)
    destination.always = slowly
    response = servers().post("/proxy", json=job(destination, receiver))
    assert (500, "broken", 1) == (response.status_code, response.text, len(destination.calls))


def test_a_tier_change_applies_at_once_and_unreadable_keys_give_503(
    store_config: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ezthrottle_provider.keys.keyring._REFRESH_INTERVAL_S", 0.0)
    storage = FileKeyStorage(tmp_path / "keys")
    key = Keyring(storage).create("acme", tier="small")[1]
    with_key = storage.read() or b""
    storage.change(lambda _: b"[]")
    inbound = {"inbound": {"tiers": {"small": {"quota": "1/day"}, "large": {"quota": "100/day"}}}}
    with serving(make_app(Keyring(storage, own="mine"), inbound=inbound, **store_config)) as url:

        def status(key: str = key, path: str = "/jobs/none") -> int:
            return httpx.get(url + path, headers={"X-API-Key": key}).status_code

        assert 401 == status()
        storage.change(lambda _: with_key)
        assert [404, 429] == [status(), status()]
        storage.change(lambda _: with_key.replace(b"small", b"large"))
        assert 404 == status()
        storage.change(lambda _: b"damaged")
        assert [503, 503, 404] == [status(), status("", "/ready"), status("mine")]
        storage.change(lambda _: with_key.replace(b"small", b"large"))
        until(lambda: [404, 200] == [status(), status("", "/ready")])
