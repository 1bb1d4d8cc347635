"""Why a job waits, and what ends the wait: ``resume``, or a raised limit."""

import asyncio
import json
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import Any

import httpx
import pytest
from aiohttp import web
from click.testing import CliRunner

from ezthrottle_provider.cli import main
from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.client_mode import adapters
from ezthrottle_provider.outbound.http.models import Request, Transport
from ezthrottle_provider.outbound.jobs.engine.limits.pause_log import PauseLog
from tests.outbound.jobs.engine.pausing import (
    KEY,
    PAUSE_S,
    about,
    all_stores,
    all_succeed,
    is_paused,
    limits,
    pause,
    rejection,
    shared_stores,
    submit,
    wait_for_reason,
)
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api
from testsupport.outbound.fixtures import Clients, stores

pytestmark = [pytest.mark.usefixtures("patient_redis"), pytest.mark.slow]


@all_stores
@pytest.mark.parametrize("scope", ["unknown", "key", "account", "recipient"])
def test_a_pause_is_seen_and_lifted_by_another_client(clients: Clients, destination: API, scope: str) -> None:
    options = {} if scope == "unknown" else {"apis": {"ours": {"hosts": ["127.0.0.1"], "about": scope}}}
    worker = clients(**options)
    operator = clients(idle=True, **options)
    message = {"method": "POST", "body": '{"to": "ada@example.com"}'}
    rejected = pause(worker, destination, **message)
    later = submit(worker, destination, **message)
    tomorrow = submit(worker, destination, retry_at=int((time.time() + 86_400) * 1000))

    for job_id in (rejected, later):
        wait_for_reason(operator, job_id, "rate_limited")
    if scope == "recipient":
        until(lambda: operator.status(later).next_at)
    assert about(PAUSE_S) == operator.status(rejected).wait_until
    [status] = operator.destinations()
    assert ("rate_limited", about(PAUSE_S), 1) == (status.wait_reason, status.wait_until, status.paused_keys)

    assert 1 == operator.resume(destination.url)
    assert all_succeed(worker, rejected, later)
    assert 3 == len(destination.calls)
    assert "scheduled" == operator.status(tomorrow).wait_reason
    assert "" == operator.status(later).wait_reason
    assert not is_paused(operator, destination)


@all_stores
def test_a_stored_pause_is_lifted_only_at_the_named_destination(clients: Clients, destination: API) -> None:
    with api() as other:
        with clients() as worker:
            lifted = pause(worker, destination)
            kept = pause(worker, other)
        with clients(idle=True) as operator:
            assert 1 == operator.resume(destination.url)

        worker = clients()
        assert all_succeed(worker, lifted)
        assert "rate_limited" == worker.status(kept).wait_reason
        assert is_paused(worker, other)
        assert 1 == worker.resume("127.0.0.1")
        assert all_succeed(worker, kept)


@all_stores
def test_a_shorter_pause_after_a_lifted_one_holds_and_is_logged(
    clients: Clients, destination: API, caplog: pytest.LogCaptureFixture
) -> None:
    client = clients(apis={"ours": {"hosts": ["127.0.0.1"], "about": "key"}})
    first = pause(client, destination)
    client.resume(destination.url)
    assert all_succeed(client, first)

    pause(client, destination, 3600)
    status = client.status(submit(client, destination))
    assert ("rate_limited", about(3600)) == (status.wait_reason, status.wait_until)
    assert 2 == caplog.text.count(f"ezthrottle jobs resume {destination.url}")


def test_the_long_pauses_of_many_keys_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    log = PauseLog()
    log.record("https://short.example.com key", {"*": 60.0}, 0.0)
    for now in range(50):
        log.record(f"https://long.example.com key{now}", {"*": now + PAUSE_S}, now)
    [line] = caplog.messages
    assert "long.example.com wait for 7200 s" in line


@pytest.mark.parametrize("text", ["", "*", "https://example.com/secret", "example.com:0", None])
def test_resume_takes_only_one_host(client: EZThrottle, text: Any) -> None:
    with pytest.raises(ValueError, match="host or origin") as raised:
        client.resume(text)
    assert "secret" not in str(raised.value)


@all_stores
def test_the_commands_show_and_lift_a_pause(
    client: EZThrottle, destination: API, store_config: dict[str, Any], tmp_path: Path
) -> None:
    config = tmp_path / "ezthrottle.toml"
    config.write_text("[outbound]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in store_config.items()))

    def run(*words: str) -> str:
        return CliRunner().invoke(main, ["jobs", *words, "--config", str(config)]).output

    pause(client, destination)
    later = submit(client, destination, order_key="a")
    last = submit(client, destination, order_key="a")
    wait_for_reason(client, later, "rate_limited")
    assert "that the API asked for, until 2" in run("show", later)
    assert "behind an earlier job" in run("show", last)
    assert "1 API key" in run("resume", destination.url)
    assert all_succeed(client, later, last)


@stores("redis")
@pytest.mark.parametrize("is_restarted", [False, True])
def test_resume_reaches_a_transport_that_shares_the_redis(
    client: EZThrottle, destination: API, store_config: dict[str, Any], is_restarted: bool
) -> None:
    def get() -> int:
        if is_restarted:
            adapters._pacers.clear()
        transport = EZThrottleTransport(rps=100, redis_url=store_config["store"], answer_429=True)
        with httpx.Client(transport=transport, timeout=60) as http:
            return http.get(destination.url, headers=KEY).status_code

    def is_shared() -> bool:
        return any(key.cooldown_sync.version for pacer in adapters._pacers.values() for key in pacer._keys.values())

    destination.responses.append(rejection())
    assert 429 == get()
    until(is_shared, get)
    client.resume(destination.url)
    until(lambda: 200 == get())


@pytest.mark.timed
@stores("redis")
def test_resume_wakes_a_transports_retry_and_spares_a_later_pause(
    client: EZThrottle, destination: API, store_config: dict[str, Any]
) -> None:
    destination.responses.extend([rejection(20), rejection(20)])
    transport = EZThrottleTransport(rps=100, redis_url=store_config["store"])
    with httpx.Client(transport=transport, timeout=60) as http, ThreadPoolExecutor() as pool:
        response = pool.submit(http.get, destination.url, headers=KEY)
        for calls in (1, 2):
            time.sleep(3)
            assert calls == len(destination.calls)
            client.resume(destination.url)
        assert 200 == response.result(5).status_code


@all_stores
@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("has_backlog", [False, True])
def test_a_raised_rate_applies_at_once(clients: Clients, destination: API, strict: bool, has_backlog: bool) -> None:
    waiting = []
    with clients(**limits(budget=["24/day"], strict=strict)) as slow:
        assert all_succeed(slow, submit(slow, destination))
        if has_backlog:
            waiting.append(submit(slow, destination, order_key="perhaps in another shard"))
            wait_for_reason(slow, waiting[0], "rate")
            assert about(3600) == slow.status(waiting[0]).wait_until

    fast = clients(**limits(rps=100, strict=strict))
    assert all_succeed(fast, *(waiting or [submit(fast, destination)]))


@stores("sqlite", extended=("redis", "cluster"))
def test_a_raised_budget_ends_its_pause(clients: Clients, destination: API) -> None:
    with clients(**limits(rps=100, budget=["1/day"])) as small:
        assert all_succeed(small, submit(small, destination))
        waiting = submit(small, destination)
        until(lambda: small.destinations()[0].wait_until > (time.time() + 3600) * 1000)
        wait_for_reason(small, waiting, "budget")

    assert all_succeed(clients(**limits(rps=100, budget=["2/day"])), waiting)


@all_stores
def test_a_raised_limit_leaves_the_pause_that_the_api_asked_for(clients: Clients, destination: API) -> None:
    with clients(**limits(budget=["100/day"])) as small:
        job_id = pause(small, destination)
    status = clients(**limits(rps=100)).status(job_id)
    assert ("rate_limited", about(PAUSE_S)) == (status.wait_reason, status.wait_until)


class SlowToConnect:
    """A transport whose first connection takes longer than a request may be late."""

    def __init__(self, inner: Transport) -> None:
        self._inner = inner
        self._delay_s = 0.05
        self.close = inner.close

    async def send(self, request: Request) -> Any:
        delay_s, self._delay_s = self._delay_s, 0.0
        await asyncio.sleep(delay_s)
        return await self._inner.send(request)


@shared_stores
@pytest.mark.parametrize("entry", [{}, {"strict": True}, {"headers": lambda *_: KEY}], ids=["plain", "strict", "hook"])
def test_a_missed_send_time_costs_no_interval(clients: Clients, destination: API, entry: dict[str, Any]) -> None:
    client = clients(**limits(budget=["24/day"], **entry))
    backend: Any = client._backend
    backend.engine.wrap_transport(SlowToConnect)
    assert all_succeed(client, submit(client, destination))

    status = client.status(submit(client, destination))
    assert ("rate", about(3600)) == (status.wait_reason, status.wait_until)
    assert 1 == len(destination.calls)


@stores("redis")
def test_only_the_latest_send_time_can_be_given_back(clients: Clients, destination: API) -> None:
    client = clients(idle=True, **limits(budget=["24/day"]))
    job_id = submit(client, destination)
    backend: Any = client._backend
    store = backend.store
    scheduler = bytes.fromhex(store.reader.keys_of([job_id])[job_id].names[0])
    first = store.execute("book", scheduler)
    second = store.execute("book", scheduler)

    interval_us = second - first
    assert 0 == store.execute("unbook", scheduler, first, interval_us)
    store.execute("set_terms", scheduler, 10 * interval_us, 1, 0)
    assert 0 == store.execute("unbook", scheduler, first, interval_us), "a lowered rate hides no later send time"

    resent_at = second + 100_000
    assert 1 == store.execute("unbook", scheduler, resent_at, interval_us)
    assert resent_at == store.execute("book", scheduler)


@pytest.mark.timed
@shared_stores
def test_a_strict_interval_starts_at_the_response_on_all_workers(clients: Clients, destination: API) -> None:
    async def respond_slowly(_: web.Request) -> web.Response:
        await asyncio.sleep(0.1)
        return web.Response()

    destination.always = respond_slowly
    client, _ = (clients(**limits(rps=10, strict=True)) for _ in range(2))
    assert all_succeed(client, *(submit(client, destination) for _ in range(6)))
    assert min(later.at - earlier.at for earlier, later in pairwise(destination.calls)) > 0.19
