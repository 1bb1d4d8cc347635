"""Each redirect of a job counts against the limits of the host that it leads to."""

import time
from collections.abc import Iterator

import pytest
from aiohttp import web

from ezthrottle_provider import EZThrottle
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api, closed_port
from testsupport.outbound.fixtures import Clients, stores

pytestmark = [pytest.mark.usefixtures("patient_redis"), pytest.mark.slow]

on_all_stores = stores("sqlite", "redis", extended=("cluster",))


@pytest.fixture(params=["same host", "other host"])
def target(request: pytest.FixtureRequest, destination: API) -> Iterator[API]:
    """The API to whose ``/new`` the destination redirects ``/old``."""
    with api() as other:
        target = destination if request.param == "same host" else other
        redirect(destination, target.url)
        yield target


def redirect(source: API, origin: str, status: int = 307) -> None:
    async def respond(request: web.Request) -> web.Response:
        if request.path == "/old":
            return web.Response(status=status, headers={"Location": f"{origin}/new"})
        return web.Response()

    source.always = respond


def limits(server: API, **entry: object) -> dict:
    return {server.url.removeprefix("http://"): {"rps": 1_000, **entry}}


def left(client: EZThrottle, server: API, unit: str = "requests") -> float:
    return next(one.budgets[unit][0] for one in client.destinations() if one.destination == server.url)


@on_all_stores
def test_a_redirect_shares_the_budget_of_its_hosts_jobs(clients: Clients, destination: API, target: API) -> None:
    client = clients(destinations=limits(target, budget=["10/hour"]))
    for url in (f"{destination.url}/old", f"{destination.url}/old", target.url):
        assert client.queue_and_wait(url, timeout=30).ok
    assert 10 - len(target.calls) == left(client, target)


@on_all_stores
@pytest.mark.parametrize("setting", ["rps", pytest.param("rps_total", marks=pytest.mark.extended)])
def test_a_redirect_keeps_the_rate_of_its_host(clients: Clients, destination: API, target: API, setting: str) -> None:
    client = clients(destinations=limits(target, **{setting: 10}))
    started_at = time.monotonic()
    for receipt in client.submit_many([{"url": f"{destination.url}/old"}] * 3):
        assert client.wait(receipt["job_id"], 30).ok
    assert target.calls[-1].at - started_at >= 0.09 * (len(target.calls) - 1)


@pytest.mark.extended
@on_all_stores
def test_redirects_of_all_keys_stay_within_the_total(clients: Clients, destination: API, target: API) -> None:
    client = clients(destinations=limits(target, rps_total=100, budget_total=["6/hour"]), grace=0.2)
    client.submit_many([{"url": f"{destination.url}/old", "headers": {"Authorization": key}} for key in "abcdefgh"])
    until(lambda: len(target.calls) >= 6)
    time.sleep(0.5)
    assert 6 == len(target.calls)


def test_points_are_charged_once(clients: Clients, destination: API) -> None:
    redirect(destination, destination.url)
    client = clients(destinations=limits(destination, budget=["100 points/hour"]))
    assert client.queue_and_wait(f"{destination.url}/old", cost={"points": 60}, timeout=30).ok
    assert 40 == left(client, destination, "points")


def test_the_first_request_stays_charged_if_its_redirect_cannot_connect(clients: Clients, destination: API) -> None:
    client = clients(destinations=limits(destination, budget=["10/hour"]))
    with closed_port() as url:
        redirect(destination, url)
        job_id = client.submit_job(url=f"{destination.url}/old", max_retries=0)["job_id"]
        until(lambda: client.status(job_id).status == "failed")
    assert 9 == left(client, destination)


@on_all_stores
def test_a_redirect_waits_out_a_pause_that_another_redirect_met(clients: Clients, destination: API) -> None:
    client = clients()
    with api() as other:
        redirect(destination, other.url)
        other.responses.append(web.Response(status=429, headers={"Retry-After": "0.4"}))
        first = client.submit_job(url=f"{destination.url}/old", headers={"Authorization": "a"}, max_retries=0)["job_id"]
        until(lambda: client.status(first).status == "failed")
        assert client.queue_and_wait(f"{destination.url}/old", headers={"Authorization": "b"}, timeout=30).ok
    assert other.calls[1].at - other.calls[0].at >= 0.39


@pytest.mark.timed
@on_all_stores
@pytest.mark.parametrize(("status", "paths"), [(307, ["/old", "/old", "/new"]), (303, ["/old"])])
def test_a_shutdown_neither_loses_nor_doubles_a_post_whose_redirect_waits(
    clients: Clients, destination: API, status: int, paths: list[str]
) -> None:
    redirect(destination, destination.url, status)
    client = clients(destinations=limits(destination, budget=["1/hour"]))
    job_id = client.submit_job(url=f"{destination.url}/old", method="POST", max_retries=0)["job_id"]
    until(lambda: destination.calls)
    client.close()
    assert (200 if status == 307 else status) == clients().wait(job_id, 30).status_code
    assert paths == destination.paths


@pytest.mark.timed
@on_all_stores
def test_a_waiting_redirect_ends_at_the_jobs_deadline(clients: Clients, destination: API) -> None:
    redirect(destination, destination.url)
    client = clients(destinations=limits(destination, budget=["1/hour"]))
    job_id = client.submit_job(url=f"{destination.url}/old", execute_before=int(time.time() * 1000) + 1_500)["job_id"]
    until(lambda: client.status(job_id).status == "failed")
    assert ("execution_deadline_exceeded", ["/old"]) == (client.status(job_id).reason, destination.paths)


@pytest.mark.timed
def test_a_redirects_wait_is_no_timeout_and_no_failure_of_its_route(clients: Clients, destination: API) -> None:
    redirect(destination, destination.url)
    routes = [{"name": "main", "prefer": 200}, {"name": "spare", "url": f"{destination.url}/spare"}]
    client = clients(destinations=limits(destination, rps=0.3, timeout=1, routes=routes))
    assert client.queue_and_wait(f"{destination.url}/old", timeout=30).ok
    assert ["/old", "/new"] == destination.paths
