"""Users' limits, totals, tenants and redirects, each together with wait reasons, ``resume`` and ``max_wait``."""

import json
import time
from pathlib import Path
from typing import Any

import httpx
import msgspec
import pytest
from aiohttp import web
from click.testing import CliRunner

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.cli import main
from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.outbound.jobs.engine.limits import wait_notes
from ezthrottle_provider.outbound.jobs.engine.limits.redirects import POSTPONED, RedirectKeeper
from ezthrottle_provider.outbound.rules.ratelimit.pauses import total_marker
from tests.outbound.jobs.backends.deployments import deployed
from tests.outbound.jobs.engine.pausing import (
    all_stores,
    all_succeed,
    limits,
    pause,
    rejection,
    submit,
    wait_for_reason,
)
from testsupport.helpers import until
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients, stores
from testsupport.redis_servers import RedisServer

pytestmark = pytest.mark.usefixtures("patient_redis")

# For each way to own a limit: the config, and the headers of two requests with the same owner.
OWNERS = {
    "user": ({"key_scope": "user"}, {"Authorization": "first"}, {"Authorization": "second"}),
    "header": ({"key_header": "X-Who"}, {"X-Who": "me", "Authorization": "a"}, {"X-Who": "me", "Authorization": "b"}),
}
MESSAGE = '{"to": "ada@example.com"}'


@pytest.fixture(autouse=True)
def prompt_notes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wait_notes, "_INTERVAL_S", 0.05)


def as_toml(name: str, value: object) -> str:
    if isinstance(value, dict):
        return "".join(as_toml(f'{name}."{key}"', inner) for key, inner in value.items())
    return f"{name} = {json.dumps(value)}\n"


def profile(**entry: Any) -> dict[str, Any]:
    return {"apis": {"ours": {"hosts": ["127.0.0.1"], **entry}}}


@pytest.mark.extended
@all_stores
@pytest.mark.parametrize("owner", OWNERS)
@pytest.mark.parametrize("scope", ["key", "account", "recipient"])
def test_an_owners_pause_is_seen_and_lifted(
    clients: Clients, destination: API, store_config: dict[str, Any], tmp_path: Path, owner: str, scope: str
) -> None:
    entry, first, second = OWNERS[owner]
    options = limits(limits_per=["method"], **entry) | profile(about=scope)
    worker = clients(**options)
    operator = clients(idle=True, **options)
    rejected = pause(worker, destination, method="POST", body=MESSAGE, user_id="anna", headers=first)
    method = "PUT" if scope == "account" else "POST"
    later = submit(worker, destination, method=method, body=MESSAGE, user_id="anna", headers=second)
    assert all_succeed(worker, submit(worker, destination, method="POST", body=MESSAGE, user_id="ben"))

    for job_id in (rejected, later):
        wait_for_reason(operator, job_id, "rate_limited")
    config = tmp_path / "ezthrottle.toml"
    config.write_text(as_toml("outbound", store_config | options))
    assert "that the API asked for" in CliRunner().invoke(main, ["jobs", "show", later, "--config", str(config)]).output
    assert 2 == len(destination.calls)
    operator.resume(destination.url)
    assert all_succeed(worker, rejected, later)


@pytest.mark.timed
@stores("redis")
@pytest.mark.parametrize("owner", OWNERS)
@pytest.mark.parametrize("scope", ["key", "account", "recipient"])
def test_an_owners_pause_in_a_transport_is_lifted(
    client: EZThrottle, destination: API, store_config: dict[str, Any], owner: str, scope: str
) -> None:
    entry, first, second = OWNERS[owner]
    options = limits(rps=100, limits_per=["method"], **entry) | profile(about=scope)
    transport = EZThrottleTransport(redis_url=store_config["store"], max_wait=5, answer_429=True, **options)
    request: dict[str, Any] = {"url": destination.url, "content": MESSAGE, "extensions": {"ezthrottle_user": "anna"}}
    calls = [("POST", first), ("PUT" if scope == "account" else "POST", second)]
    destination.responses.append(rejection())
    with httpx.Client(transport=transport) as http:
        assert [429, 429] == [http.request(method, headers=key, **request).status_code for method, key in calls]
        time.sleep(0.3)
        client.resume(destination.url)
        assert [200, 200] == [http.request(method, headers=key, **request).status_code for method, key in calls[::-1]]


@pytest.mark.extended
@all_stores
def test_binances_ban_holds_all_keys_until_it_is_lifted(clients: Clients, destination: API) -> None:
    client = clients(**profile(like="binance"))
    destination.responses.append(web.Response(status=418, headers={"Retry-After": "7200"}))
    job_ids = []
    for key in ("the-first-key", "the-second-key"):
        job_ids.append(submit(client, destination, headers={"X-MBX-APIKEY": key}))
        wait_for_reason(client, job_ids[-1], "rate_limited")
    assert 1 == len(destination.calls)
    client.resume(destination.url)
    assert all_succeed(client, *job_ids)


@all_stores
def test_a_tenants_job_names_the_total_and_starts_no_fallback(
    store_config: dict[str, Any], destination: API, tmp_path: Path
) -> None:
    fallback = {"url": f"{destination.url}/spare", "trigger": {"type": "on_error", "codes": [429]}}
    with deployed(store_config | limits(budget_total=["1/hour"]), "tenant", tmp_path) as tenant:
        assert all_succeed(tenant, submit(tenant, destination))
        job_id = submit(tenant, destination, url=f"{destination.url}/second", fallback_job=fallback)

        def is_postponed_for_an_hour() -> bool:
            [status] = tenant.list("queued")
            return status.next_at and status.wait_reason == "total" and status.wait_until / 1000 > time.time() + 3000

        until(is_postponed_for_an_hour)
        wait_for_reason(tenant, job_id, "total")


@all_stores
def test_a_postponed_redirect_starts_no_fallback(
    client: EZThrottle, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def end_wait(*_: object) -> object:
        return POSTPONED

    monkeypatch.setattr(RedirectKeeper, "_take_turn", end_wait)
    destination.responses.append(web.Response(status=307, headers={"Location": "/new"}))
    job_id = submit(client, destination, fallback_job={"url": f"{destination.url}/spare"})
    assert all_succeed(client, job_id)
    assert [job_id] == [one.job_id for one in client.list()]


@stores("redis", extended=("cluster",))
def test_a_wait_for_tokens_is_seen_from_another_process(clients: Clients, destination: API) -> None:
    options = limits(budget=["100 tokens/hour"])
    worker = clients(**options)
    assert all_succeed(worker, submit(worker, destination, cost={"tokens": 90}))
    job_id = submit(worker, destination, cost={"tokens": 90})
    wait_for_reason(clients(idle=True, **options), job_id, "budget")


@pytest.mark.parametrize("is_announced", [False, True])
def test_a_transport_takes_up_a_raised_rate(destination: API, store_server: RedisServer, is_announced: bool) -> None:
    if is_announced:
        destination.responses.append(web.Response(headers={"X-EZTHROTTLE-RPS": "100"}))
    for rps in (0.001, 0.001 if is_announced else 100):
        with httpx.Client(transport=EZThrottleTransport(rps=rps, redis_url=store_server.url, max_wait=50)) as http:
            assert 200 == http.get(destination.url).status_code


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_transports_total_counts_redirects_and_new_tokens_within_max_wait(
    destination: API, store_server: RedisServer, is_shared: bool
) -> None:
    options = limits(key_scope="user", rps=100, rps_total=50, budget_total=["3/hour"])
    transport = EZThrottleTransport(redis_url=store_server.url if is_shared else None, max_wait=600, **options)
    destination.responses.append(web.Response(status=307, headers={"Location": "/new"}))
    with httpx.Client(transport=transport, timeout=httpx.Timeout(60, pool=0), follow_redirects=True) as http:
        for token in "ab":
            http.get(destination.url, headers={"Authorization": token}, extensions={"ezthrottle_user": "anna"})
        with pytest.raises(httpx.PoolTimeout, match="max_wait"):
            http.get(destination.url, extensions={"ezthrottle_user": "ben"})
    assert 3 == len(destination.calls)


@pytest.mark.parametrize(("ended_s_ago", "reasons"), [(-600, ["total"]), (60, [])])
def test_a_total_that_no_key_waits_for_is_not_shown(clients: Clients, ended_s_ago: int, reasons: list[str]) -> None:
    client: Any = clients(idle=True)
    deadlines = dict.fromkeys(("*", total_marker(3600)), time.time() - ended_s_ago)
    saved = msgspec.msgpack.encode({"notes": {"https://api.example.com key": deadlines}})
    client._backend.store.update_value("limits", lambda _: saved)
    assert reasons == [one.wait_reason for one in client.destinations()]


@all_stores
def test_resume_works_after_the_old_encryption_key_is_dropped(clients: Clients, destination: API) -> None:
    old, new = "0123456789abcdef" * 2, "fedcba9876543210" * 2
    with clients(plaintext=False, encryption_key=old) as client:
        client.resume(destination.url)
    clients(plaintext=False, encryption_key=new, old_encryption_key=old).close()

    client = clients(plaintext=False, encryption_key=new)
    assert 0 == client.resume(destination.url)
    assert all_succeed(client, submit(client, destination))
