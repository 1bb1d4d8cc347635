"""The engine and the transports use a destination's full rate, and never exceed it."""

import threading
import time
from statistics import median

import httpx
import pytest
import requests
from aiohttp import web

from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.requests import EZThrottleAdapter
from testsupport.outbound.fake_api import API, ROUNDS, Gcra, bare_pacer, rate_utilization
from testsupport.outbound.fixtures import Clients


@pytest.mark.timed
def test_engine_uses_the_full_rate_without_exceeding_it(clients: Clients, destination: API) -> None:
    client, rounds = clients(rps=200), []
    for _ in range(ROUNDS):
        destination.always = limit = Gcra(200, 0.025)
        with bare_pacer(200) as baseline:
            jobs = client.submit_many([{"url": destination.url, "user_id": str(number % 5)} for number in range(400)])
            for job in jobs:
                assert client.wait(job["job_id"], timeout=20).status_code == 200
            rounds.append((limit.refused, rate_utilization(limit.served, 200) / baseline()))
    assert 0 == median(refused for refused, _ in rounds), rounds
    assert median(part for _, part in rounds) >= 0.98, rounds


@pytest.mark.timed
def test_control_polling_limiter_exceeds_or_underuses_the_rate(destination: API) -> None:
    destination.always = limit = Gcra(200, 0.010)
    lock, due = threading.Lock(), [time.monotonic()]

    def allowed() -> bool:
        with lock:
            now = time.monotonic()
            if now < due[0]:
                return False
            due[0] = now + 1 / 200
            return True

    def work() -> None:
        with httpx.Client() as client:
            until = time.monotonic() + 2
            while time.monotonic() < until:
                if allowed():
                    client.get(destination.url)
                else:
                    time.sleep(0.005)

    threads = [threading.Thread(target=work) for _ in range(8)]
    with bare_pacer(200) as baseline:
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert limit.refused or rate_utilization(limit.served, 200) < 0.98 * baseline()


@pytest.mark.slow
def test_response_header_changes_the_rate_immediately(clients: Clients, destination: API) -> None:
    destination.responses.append(web.Response(headers={"X-EZTHROTTLE-RPS": "100", "X-EZTHROTTLE-MAX-CONCURRENT": "4"}))
    client = clients(rps=2)
    started = time.monotonic()
    jobs = client.submit_many([{"url": destination.url} for _ in range(100)])
    for job in jobs:
        client.wait(job["job_id"], timeout=60)
    # At the configured rate it would take 50 s.
    assert 0.9 <= time.monotonic() - started <= 30


@pytest.mark.timed
def test_rate_of_two_spaces_requests_half_a_second_apart(clients: Clients, destination: API) -> None:
    client = clients(rps=2)
    jobs = client.submit_many([{"url": destination.url} for _ in range(5)])
    client.wait(jobs[-1]["job_id"], timeout=20)
    gaps = [later.at - earlier.at for earlier, later in zip(destination.calls, destination.calls[1:], strict=False)]
    assert sum(gaps) == pytest.approx(2.0, abs=0.05)
    assert min(gaps) > 0.4


def test_users_share_the_rate_of_their_key_fairly(clients: Clients, destination: API) -> None:
    client = clients(rps=100)
    order = client.submit_many(
        [{"url": f"{destination.url}/many", "user_id": "many"}] * 30
        + [{"url": f"{destination.url}/few", "user_id": "few"}] * 5
    )
    for job in order:
        client.wait(job["job_id"], timeout=20)
    last = max(index for index, path in enumerate(destination.paths) if path == "/few")
    # That allows for five requests of each user, and those already in flight.
    assert last <= 14


@pytest.mark.timed
def test_httpx_transport_uses_the_full_rate_without_exceeding_it(destination: API) -> None:
    rounds = []
    with httpx.Client(transport=EZThrottleTransport(rps=50)) as client:
        for _ in range(ROUNDS):
            destination.always = limit = Gcra(50, 0.025)
            threads = [threading.Thread(target=lambda: client.get(destination.url, timeout=30)) for _ in range(50)]
            with bare_pacer(50) as baseline:
                for thread in threads:
                    thread.start()
                for thread in threads:
                    thread.join()
                rounds.append((limit.refused, rate_utilization(limit.served, 50) / baseline()))
            assert client.get(destination.url).text == "ok"
    assert 0 == median(refused for refused, _ in rounds), rounds
    assert median(part for _, part in rounds) >= 0.95, rounds


async def test_async_transport_retries_429_only_within_the_timeout(destination: API) -> None:
    destination.responses.append(web.Response(status=429, headers={"Retry-After": "0.1"}))
    async with httpx.AsyncClient(transport=AsyncEZThrottleTransport(rps=100)) as client:
        assert (await client.get(destination.url)).status_code == 200
        destination.responses.append(web.Response(status=429, headers={"Retry-After": "60"}))
        assert (await client.get(destination.url, timeout=10)).status_code == 429
        with pytest.raises(httpx.PoolTimeout):
            await client.get(destination.url, timeout=0.2)


def test_requests_adapter_retries_429_only_within_the_timeout(destination: API) -> None:
    destination.responses.append(web.Response(status=429, headers={"Retry-After": "0.1"}))
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(rps=100))
        assert session.get(destination.url).json()["ok"] is True
        destination.responses.append(web.Response(status=429, headers={"Retry-After": "60"}))
        assert session.get(destination.url, timeout=10).status_code == 429
        with pytest.raises(requests.ConnectTimeout):
            session.get(destination.url, timeout=0.2)


def test_tell_destinations_adds_queue_headers(clients: Clients, destination: API) -> None:
    client = clients(tell_destinations=True, rps=50)
    jobs = client.submit_many([{"url": destination.url, "headers": {"x-api-key": "secret"}}] * 3)
    client.wait(jobs[-1]["job_id"], timeout=10)
    headers = destination.calls[0].headers
    assert (headers["X-EZTHROTTLE-Current-Queue-Depth"], headers["X-Aqueduct-Flow-Rate"]) == ("3", "50.00")
    assert headers["X-EZTHROTTLE-Current-Queue-Mode"] == "account"
    assert len({call.headers["X-Aqueduct-Total-Jobs"] for call in destination.calls}) > 1
