"""Client mode: unmodified SDKs, retries, concurrency slots, and a rate shared through a real Redis."""

import asyncio
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from statistics import median
from types import SimpleNamespace
from typing import TYPE_CHECKING

import httpx
import httpx2
import pytest
import requests
from aiohttp import web
from urllib3 import Timeout

from ezthrottle_provider.config.outbound import load_outbound
from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.outbound.client_mode.adapters import AdapterCore
from ezthrottle_provider.outbound.limiter.pacer import Pacer
from ezthrottle_provider.outbound.limiter.redis_link import REDIS_TIMEOUT_S
from ezthrottle_provider.outbound.limiter.waiting_line import PacerWaiter
from ezthrottle_provider.outbound.rules.retry import policy
from ezthrottle_provider.outbound.rules.settings import Settings
from ezthrottle_provider.requests import EZThrottleAdapter
from tests.outbound.sdk_apis import FakeOpenAI, FakeStripe
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, ROUNDS, Gcra, bare_pacer, rate_utilization
from testsupport.redis_servers import OwnServer, RedisServer

# Importing the SDK takes seconds, and only one pytest worker needs it.
if TYPE_CHECKING:
    import openai

RPS = 50
# Any interval may hold this many requests beyond RPS, which make up for late timers.
SLACK = 3


def complete(client: openai.OpenAI, number: int) -> str | None:
    messages = [{"role": "user", "content": f"say {number}"}]
    return client.chat.completions.create(model="gpt-4o", messages=messages).choices[0].message.content


def cooldowns_were_kept(busy_at: list[float], arrived: list[float]) -> bool:
    """Return whether no request arrived in the second after each 429, other than those already in flight."""
    return not any(0.1 < at - refused_at < 0.95 for refused_at in busy_at for at in arrived)


@pytest.mark.extended
@pytest.mark.parametrize("library", [httpx, httpx2])
def test_openai_sdk_retries_429_through_the_transport(destination: API, library: type[httpx]) -> None:
    import openai

    destination.always = fake = FakeOpenAI(rps=10_000, burst=10_000, busy={2})
    http_client = library.Client(transport=EZThrottleTransport(rps=1_000))
    with openai.OpenAI(api_key="sk-1", base_url=destination.url, http_client=http_client, max_retries=0) as client:
        assert ["say 0", "say 1", "say 2"] == [complete(client, number) for number in range(3)]
    assert (3, 1) == (fake.served, len(fake.busy_at))


@pytest.mark.timed
def test_openai_sdk_follows_rate_limit_headers(destination: API) -> None:
    import openai

    destination.always = fake = FakeOpenAI(rps=40, burst=40, busy={5, 30})
    http_client = httpx.Client(transport=EZThrottleTransport(rps=20))
    client = openai.OpenAI(api_key="sk-1", base_url=destination.url, http_client=http_client, max_retries=0)
    with client, ThreadPoolExecutor(8) as pool:
        completions = list(pool.map(lambda number: complete(client, number), range(120)))
    assert [f"say {number}" for number in range(120)] == completions
    assert (120, 0, 2) == (fake.served, fake.refused, len(fake.busy_at))
    assert cooldowns_were_kept(fake.busy_at, fake.arrived)


@pytest.mark.timed
async def test_async_openai_sdk_follows_rate_limit_headers(destination: API) -> None:
    import openai

    destination.always = fake = FakeOpenAI(rps=40, burst=40, busy={5})
    http_client = httpx.AsyncClient(transport=AsyncEZThrottleTransport(rps=20))
    client = openai.AsyncOpenAI(api_key="sk-1", base_url=destination.url, http_client=http_client, max_retries=0)
    semaphore = asyncio.Semaphore(8)

    async def complete(number: int) -> str | None:
        async with semaphore:
            messages = [{"role": "user", "content": f"say {number}"}]
            response = await client.chat.completions.create(model="gpt-4o", messages=messages)
            return response.choices[0].message.content

    async with client:
        assert [f"say {number}" for number in range(100)] == await asyncio.gather(*map(complete, range(100)))
    assert (100, 0, 1) == (fake.served, fake.refused, len(fake.busy_at))
    assert cooldowns_were_kept(fake.busy_at, fake.arrived)


@pytest.mark.extended
def test_control_openai_sdk_without_transport_is_rate_limited(destination: API) -> None:
    import openai

    destination.always = FakeOpenAI(rps=40, burst=40, busy={1})
    client = openai.OpenAI(api_key="sk-1", base_url=destination.url, max_retries=0)
    with client, pytest.raises(openai.RateLimitError):
        complete(client, 1)


def make_customers(url: str, session: requests.Session, number: int) -> list[str | None]:
    import stripe

    client = stripe.StripeClient(
        "sk_test_1",
        http_client=stripe.RequestsClient(session=session),
        base_addresses={"api": url},
        max_network_retries=0,
    )
    with ThreadPoolExecutor(8) as pool:
        customers = pool.map(lambda n: client.v1.customers.create({"email": f"{n}@example.com"}), range(number))
        return [customer.email for customer in customers]


@pytest.mark.slow  # `make test` does not install Stripe's SDK
def test_stripe_sdk_retries_429_through_the_adapter(destination: API) -> None:
    destination.always = fake = FakeStripe(rps=10_000, burst=10_000, busy={2})
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(rps=1_000))
        emails = make_customers(destination.url, session, 10)
    assert [f"{n}@example.com" for n in range(10)] == emails
    assert (10, 1) == (fake.served, len(fake.busy_at))


@pytest.mark.timed
def test_stripe_sdk_keeps_the_rate_and_creates_each_customer_once(destination: API) -> None:
    destination.always = fake = FakeStripe(rps=25, burst=3, busy={5, 20})
    with requests.Session() as session:
        # An unknown API would get a probe during the cooldown.
        as_stripe = {"mock": {"hosts": ["127.0.0.1"], "about": "key"}}
        session.mount("http://", EZThrottleAdapter(rps=25, apis=as_stripe))
        emails = make_customers(destination.url, session, 50)
    assert [f"{n}@example.com" for n in range(50)] == emails
    assert (50, 0, 2) == (fake.served, fake.refused, len(fake.busy_at))
    assert cooldowns_were_kept(fake.busy_at, fake.arrived)


@pytest.mark.slow  # `make test` does not install Stripe's SDK
def test_control_stripe_sdk_without_adapter_is_rate_limited(destination: API) -> None:
    import stripe

    destination.always = FakeStripe(rps=25, burst=3)
    with requests.Session() as session, pytest.raises(stripe.RateLimitError):
        make_customers(destination.url, session, 50)


@pytest.mark.slow
def test_post_is_retried_after_connection_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    refused = threading.Event()

    def draw() -> float:
        refused.set()
        # A new destination gets only one prompt retry. With random jitter, it could come before the server listens.
        return 0.5

    class Late(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.send_response(201)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    monkeypatch.setattr(policy, "random", SimpleNamespace(random=draw))
    with (
        HTTPServer(("127.0.0.1", 0), Late, False) as server,
        requests.Session() as session,
        ThreadPoolExecutor(1) as pool,
    ):
        # A port that is bound but not listening refuses connections.
        server.server_bind()
        session.mount("http://", EZThrottleAdapter(rps=100))
        url = f"http://127.0.0.1:{server.server_port}"
        response = pool.submit(session.post, url, b"once", timeout=Timeout(connect=30))
        assert refused.wait(20)
        assert not response.done()
        server.server_activate()
        server.timeout = 20
        server.handle_request()
        assert 201 == response.result().status_code


# -- several processes -----------------------------------------------------------------------------------------------


@contextmanager
def two_processes(*arguments: str, machines=None) -> Iterator[Callable[[], list[int]]]:
    """Start two client processes. Yield a function that waits for them and returns all their status codes."""
    command = [sys.executable, "-m", "tests.outbound.sdk_apis", *arguments]
    environments = [machines and os.environ | {"TMPDIR": tempfile.mkdtemp(dir=machines)} for _ in range(2)]
    processes = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=one) for one in environments]
    try:
        yield lambda: [int(status) for process in processes for status in process.communicate(timeout=60)[0].split()]
    finally:
        for process in processes:
            process.kill()
            process.communicate()


def excess(times: list[float], rps: float) -> float:
    """Return by how many requests the busiest interval exceeds ``rps``."""
    most = least = 0.0
    for index, at in enumerate(times):
        ahead = index - rps * (at - times[0])
        least = min(least, ahead)
        most = max(most, ahead - least + 1)
    return most


@pytest.mark.timed
def test_two_processes_share_one_rate_through_redis(destination: API, store_server: RedisServer) -> None:
    destination.always = Gcra(RPS, 0.025)
    with two_processes(destination.url, "180", str(RPS), store_server.url) as statuses, bare_pacer(RPS) as baseline:
        assert [200] * 360 == statuses()
        times = [call.at for call in destination.calls]
        rounds = [times[start : start + 360 // ROUNDS] for start in range(0, 360, 360 // ROUNDS)]
        assert median(excess(one, RPS) for one in rounds) <= SLACK
        assert median(rate_utilization(one, RPS) for one in rounds) >= 0.95 * baseline()


@pytest.mark.extended
@pytest.mark.slow
def test_no_request_fails_when_redis_is_killed(destination: API, own_server: OwnServer) -> None:
    destination.always = Gcra(RPS, 0.025)
    with two_processes(destination.url, "150", str(RPS), own_server.url) as statuses:
        until(lambda: len(destination.calls) >= 100)
        own_server.kill()
        until(lambda: len(destination.calls) >= 200)
        own_server.restart()
        assert [200] * 300 == statuses()


@pytest.mark.timed
def test_control_two_processes_on_two_machines_exceed_the_rate(destination: API, tmp_path) -> None:
    with two_processes(destination.url, "120", str(RPS), machines=tmp_path) as statuses:
        assert [200] * 240 == statuses()
    assert excess([call.at for call in destination.calls], RPS) > 5 * SLACK


@pytest.mark.usefixtures("short_backoff")
@pytest.mark.timed
def test_retries_add_about_a_tenth_during_an_outage(destination: API) -> None:
    async def fail(_: web.Request) -> web.Response:
        return web.Response(status=500)

    destination.always = fail
    with httpx.Client(transport=EZThrottleTransport(rps=2_000)) as client:
        assert {500} == {client.get(destination.url).status_code for _ in range(100)}
        # The retry budget allows a tenth more requests, and a few probes.
        assert 100 < len(destination.calls) <= 115
        destination.always = None
        assert client.get(destination.url).status_code == 200
        destination.responses.append(web.Response(status=500))
        # After a success, a failure is retried again.
        assert client.get(destination.url).status_code == 200


@pytest.mark.usefixtures("short_backoff")
def test_iterator_body_is_sent_once_and_spends_no_retry_budget(destination: API) -> None:
    destination.responses.extend(web.Response(status=500) for _ in range(5))
    with httpx.Client(transport=EZThrottleTransport(allow_private=True, rps=10_000)) as client:
        for _ in range(4):
            assert client.put(destination.url, content=iter([b"x"])).status_code == 500
        assert len(destination.calls) == 4
        # This request is retried, so the retry budget was not spent.
        assert client.put(destination.url, content=b"x").status_code == 200
    assert len(destination.calls) == 6


@pytest.mark.timed
def test_unresponsive_redis_delays_only_the_request_whose_call_fails(destination: API, own_server: OwnServer) -> None:
    with httpx.Client(transport=EZThrottleTransport(rps=1000, redis_url=own_server.url)) as client:
        client.get(destination.url)
        own_server.pause()
        try:
            took_s = []
            for _ in range(50):
                started = time.monotonic()
                client.get(destination.url)
                took_s.append(time.monotonic() - started)
        finally:
            own_server.resume()
    assert REDIS_TIMEOUT_S <= max(took_s) < REDIS_TIMEOUT_S + 0.5
    assert sum(took_s) < REDIS_TIMEOUT_S + 1


def test_throttled_key_does_not_delay_other_keys(destination: API, store_server: RedisServer) -> None:
    destination.responses.append(web.Response(headers={"X-EZTHROTTLE-RPS": "0.01"}))
    transport = EZThrottleTransport(rps=200, redis_url=store_server.url)
    with httpx.Client(transport=transport, timeout=60) as client, ThreadPoolExecutor(8) as pool:

        def get(key: str, timeout_s: float) -> int:
            return client.get(destination.url, headers={"x-api-key": key}, timeout=timeout_s).status_code

        get("slow", 60)
        # The next send time was set at the old rate, and either thread may get it. The one after is 100 s later.
        slow = [pool.submit(get, "slow", 1) for _ in range(2)]
        assert {200} == {done.result() for done in [pool.submit(get, "fast", 60) for _ in range(30)]}
        assert any(isinstance(one.exception(), httpx.PoolTimeout) for one in slow)


def test_slow_responses_do_not_block_further_requests(destination: API) -> None:
    barrier = asyncio.Barrier(8)

    async def respond_together(request: web.Request) -> web.Response:
        await barrier.wait()
        return web.Response()

    destination.always = respond_together
    with httpx.Client(transport=EZThrottleTransport(rps=50), timeout=60) as client, ThreadPoolExecutor(8) as pool:
        assert {200} == {response.status_code for response in pool.map(lambda _: client.get(destination.url), range(8))}


def test_waiters_of_a_closed_event_loop_do_not_block_the_pacer() -> None:
    pacer = Pacer(Settings(load_outbound(rps=10)))
    key = pacer.key("http://127.0.0.1:80", "one")
    abandoned = asyncio.new_event_loop()
    waiting = [abandoned.create_task(pacer.acquire_async(key, PacerWaiter(), None)) for _ in range(3)]
    abandoned.run_until_complete(asyncio.sleep(0.01))
    abandoned.close()
    pacer.release(key)
    pacer.acquire(key, PacerWaiter(), 2)
    pacer.close()
    assert 1 == sum(task.done() for task in waiting)


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_forked_child_sends_while_parent_has_waiters(destination: API) -> None:
    transport = EZThrottleTransport(rps=20)
    with httpx.Client(transport=transport, timeout=30) as client, ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(client.get, destination.url) for _ in range(20)]
        calls[2].result()
        child = os.fork()
        # The waiting requests and the granter thread stay in the parent.
        if not child:
            with httpx.HTTPTransport() as transport._transports[None]:
                codes = {transport.handle_request(httpx.Request("GET", destination.url)).status_code for _ in range(3)}
            os._exit(0 if codes == {200} else 1)
        until(lambda: os.waitpid(child, os.WNOHANG) == (child, 0))
        assert {200} == {call.result().status_code for call in calls}


@pytest.mark.slow
def test_closed_clients_leave_no_threads(
    destination: API, store_server: RedisServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("pacer", "redis_link"):
        monkeypatch.setattr(f"ezthrottle_provider.outbound.limiter.{module}.THREAD_IDLE_S", 0.2)
    before = set(threading.enumerate())

    def pacer_threads() -> int:
        return sum(thread.name.startswith("ezthrottle") for thread in set(threading.enumerate()) - before)

    for _ in range(5):
        with httpx.Client(transport=EZThrottleTransport(rps=500, redis_url=store_server.url)) as client:
            client.get(destination.url)
            client.get(destination.url)
    until(lambda: not pacer_threads())


@pytest.mark.usefixtures("short_backoff")
def test_each_attempt_of_a_post_has_the_same_idempotency_key(destination: API) -> None:
    options = {"rps": 10_000, "destinations": {"127.0.0.1": {"idempotent": True}}}
    destination.responses.extend([web.Response(status=500), web.Response(), web.Response(status=500)])
    with httpx.Client(transport=EZThrottleTransport(**options)) as client:
        assert client.post(destination.url, content=b"x").status_code == 200
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(**options))
        assert session.post(destination.url, data=b"x").status_code == 200
    keys = [call.headers["Idempotency-Key"] for call in destination.calls]
    assert (keys[0], keys[2]) == (keys[1], keys[3])
    assert keys[0] != keys[2]


def test_request_holds_its_slot_until_the_body_is_read(destination: API) -> None:
    options = {"rps": 10_000, "destinations": {"127.0.0.1": {"max_concurrent": 1}}}
    destination.always = lambda request: _streamed(request)
    with httpx.Client(transport=EZThrottleTransport(**options)) as client:
        with client.stream("GET", destination.url), pytest.raises(httpx.PoolTimeout):
            client.get(destination.url, timeout=httpx.Timeout(5, pool=0.1))
        assert client.get(destination.url).content == b"ab"
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(**options))
        with session.get(destination.url, stream=True), pytest.raises(requests.ConnectTimeout):
            session.get(destination.url, timeout=(0.1, 5))
        assert session.get(destination.url).content == b"ab"


async def _streamed(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse()
    await response.prepare(request)
    await response.write(b"a")
    await response.write(b"b")
    return response


def test_nested_request_does_not_deadlock_on_the_concurrency_limit(destination: API) -> None:
    options = {"rps": 10_000, "destinations": {"127.0.0.1": {"max_concurrent": 1}}}
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(**options))
        with session.get(destination.url, stream=True):
            assert session.post(destination.url, data=b"x").status_code == 200


def test_reused_request_object_gets_a_new_idempotency_key(destination: API) -> None:
    options = {"rps": 10_000, "destinations": {"127.0.0.1": {"idempotent": True}}}
    with httpx.Client(transport=EZThrottleTransport(**options)) as client:
        request = client.build_request("POST", destination.url, content=b"x")
        for _ in range(2):
            client.send(request)
    assert len({call.headers["Idempotency-Key"] for call in destination.calls}) == 2


def call_with_a_new_client(kind: str, url: str, **options: object) -> int:
    headers = {"Authorization": "Bearer key"}
    if kind == "requests":
        with requests.Session() as session:
            session.mount("http://", EZThrottleAdapter(**options))
            return session.get(url, headers=headers, timeout=30).status_code
    if kind == "httpx":
        with httpx.Client(transport=EZThrottleTransport(**options), timeout=30) as client:
            return client.get(url, headers=headers).status_code

    async def call() -> int:
        async with httpx.AsyncClient(transport=AsyncEZThrottleTransport(**options), timeout=30) as client:
            return (await client.get(url, headers=headers)).status_code

    return asyncio.run(call())


@pytest.mark.parametrize("threads", [1, 6])
def test_short_lived_clients_of_one_process_share_the_rate(destination: API, threads: int) -> None:
    def call(number: int) -> int:
        kind = ("httpx", "requests", "async")[number % 3]
        return call_with_a_new_client(kind, destination.url, rps=10, timeout=20 + number)

    began = time.monotonic()
    with ThreadPoolExecutor(threads) as pool:
        assert [200] * 9 == list(pool.map(call, range(9)))
    assert time.monotonic() - began > 0.9 * 8 / 10


def test_clients_share_a_pacer_only_with_equal_rate_settings() -> None:
    slower = {"api.example.com": {"rps": 1}}
    assert AdapterCore(rps=7).pacer is AdapterCore(rps=7, destinations={"api.example.com": {"idempotent": True}}).pacer
    assert 3 == len({AdapterCore(rps=7).pacer, AdapterCore(rps=8).pacer, AdapterCore(rps=7, destinations=slower).pacer})
