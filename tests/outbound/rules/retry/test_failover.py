"""Failover and hedging: which route a request takes, and what a failing route costs."""

import asyncio
import math
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from ezthrottle_provider.config.outbound import RouteEntry
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.http.client import HTTPTransport
from ezthrottle_provider.outbound.http.models import Failure, RawResponse, Request
from ezthrottle_provider.outbound.rules.retry import failover
from ezthrottle_provider.outbound.rules.retry.failover import HedgePolicy, RouteChoice, RouteHealth, Routes
from tests.outbound.rules.retry.late_responses import measure_tail_latency
from tests.outbound.rules.retry.route_failures import fail_route
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api, respond_by_path, respond_when
from testsupport.outbound.fixtures import Clients

pytestmark = pytest.mark.slow

# --- In virtual time


def routes(*prefer: int) -> Routes:
    return Routes(
        [RouteEntry(name="abc"[index], prefer=value) for index, value in enumerate(prefer)], lambda route: None
    )


def chosen_name(table: Routes, now: float, **more: Any) -> str:
    choice = table.choose(now, **{"safe": False, **more})
    assert isinstance(choice, RouteChoice)
    return choice.route.name


def test_route_is_chosen_by_preference_health_and_latency() -> None:
    table = routes(100, 100, 200)
    a, b, c = table.all
    assert chosen_name(table, 0.0) == "c"
    assert chosen_name(table, 0.0, regions=["b"]) == "b"
    assert not c.record_failure(1.0)
    assert c.record_failure(1.0)  # the second without a success in between
    a.record_success(1.0, 0.1)
    b.record_success(1.0, 0.09)
    assert chosen_name(table, 1.0) == "a"
    b.record_success(1.0, 0.0)
    b.latency = 0.05
    assert chosen_name(table, 1.0) == "b"  # clearly faster
    assert table.choose(1.0, regions=["x"], strict=True, safe=True) is None


def test_success_resets_the_failure_count() -> None:
    table = routes(200, 100)
    for _ in range(10):
        table.all[0].record_failure(1.0)
        table.all[0].record_success(1.0, 0.01)
    assert chosen_name(table, 1.0) == "a"


def test_late_response_to_an_older_request_does_not_restore_a_route() -> None:
    table = routes(200, 100)
    for _ in range(2):
        table.all[0].record_failure(1.0)
    table.all[0].record_success(1.0, 0.01)
    assert chosen_name(table, 1.0) == "b"


def test_probe_restores_a_route_and_flapping_doubles_its_down_time() -> None:
    table = routes(200, 100)
    a = table.all[0]
    now = 0.0
    switches = 0
    held = list[float]()
    # The route fails every request but the probe.
    while now < 100.0:
        choice = table.choose(now, safe=True)
        assert choice is not None
        if choice.route is a and choice.why.startswith("tried"):
            a.record_success(now, 0.01)
            switches += 1
        elif choice.route is a and a.record_failure(now):
            held.append(a.down_s)
        now += 0.01
    assert held[:6] == [1, 2, 4, 8, 16, 32]
    assert switches <= len(held)


def test_cancelled_probe_allows_another() -> None:
    table = routes(200, 100)
    for _ in range(2):
        table.all[0].record_failure(0.0)
    first = table.choose(2.0, safe=True)
    assert first is not None
    assert (first.route.name, chosen_name(table, 2.0, safe=True)) == ("a", "b")
    first.release()
    assert chosen_name(table, 2.0, safe=True) == "a"


def test_down_route_gets_a_separate_probe_when_requests_are_unsafe() -> None:
    table = routes(200, 100)
    a = table.all[0]
    for _ in range(2):
        a.record_failure(0.0)
    assert table.claim_probe(0.5, table.all) is None
    assert chosen_name(table, 2.0) == "b"
    probe = table.claim_probe(2.0, table.all)
    assert probe is not None
    assert (probe.route, table.claim_probe(2.0, table.all)) == (a, None)  # by one at a time
    a.record_success(2.1, 0.1)
    assert chosen_name(table, 2.2) == "a"


def test_overdue_threshold_of_unmeasured_route_grows_with_failed_probes() -> None:
    table = routes(200, 100)
    a, times = table.all[0], list[float]()
    for now in (0.0, 0.0, 10.0, 30.0, 70.0, 150.0):
        table.claim_probe(now, table.all)
        a.record_failure(now)
        times.append(a.overdue_s)
    assert times == [1.0, 1.0, 1.0, 1.0, 2.0, 4.0]
    a.record_success(200.0, 0.01)
    assert a.overdue_s == 0.1


def test_route_is_still_chosen_when_all_are_down() -> None:
    table = routes(200, 100)
    for now in range(100):
        choice = table.choose(float(now), safe=False)
        assert choice is not None
        choice.route.record_failure(float(now))
    only = routes(100)
    for now in range(10):
        assert chosen_name(only, float(now)) == "a"
        only.all[0].record_failure(float(now))


def test_only_safe_requests_keep_a_spare_route_warm() -> None:
    table = routes(200, 100)
    took = [chosen_name(table, second / 10, safe=True) for second in range(1_000)]
    assert [index for index, name in enumerate(took) if name == "b"] == [10, 210, 410, 610, 810]
    assert {chosen_name(table, 1_000.0 + second) for second in range(100)} == {"a"}


def test_hedges_stay_within_budget_when_every_request_is_late() -> None:
    hedges = HedgePolicy()
    requested = 10_000
    granted = 0
    for _ in range(requested):
        hedges.record_request()
        granted += hedges.try_spend()
    assert 0.03 * requested < granted <= 0.035 * requested + 1


# --- With real servers


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fault", "concurrency"),
    [("returns 503", 50), ("is killed", 5), ("is a black hole", 1), ("is a black hole", 50)],
)
def test_route_failure_costs_the_requests_in_flight_and_no_job(tmp_path: Path, fault: str, concurrency: int) -> None:
    cost = fail_route(tmp_path, fault, concurrency)
    assert cost.jobs_failed == 0
    assert cost.calls_failed <= concurrency + 5
    # Each down period ends with one probe.
    assert cost.probes <= 1 + cost.lasted_s


@pytest.mark.extended
def test_flapping_route_is_avoided_for_growing_periods(tmp_path: Path) -> None:
    cost = fail_route(tmp_path, "flaps", 5, jobs=200)
    assert cost.jobs_failed == 0
    # Each recovery costs two failures and the requests in flight. It comes after 1, 3, 7, ... seconds at the earliest.
    assert cost.calls_failed <= (5 + 2) * (1 + math.log2(1 + cost.lasted_s))


@pytest.mark.extended
def test_control_route_that_is_never_marked_down_fails_more_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failover, "_FAILURE_THRESHOLD", 10**9)
    assert fail_route(tmp_path, "returns 503", 5).calls_failed > 10


@pytest.mark.timed
def test_hedging_cuts_tail_latency_within_its_budget() -> None:
    plain, hedged = (measure_tail_latency(900, hedge=hedge, slow_s=0.5) for hedge in (False, True))
    assert plain.p995 > 0.5  # the control
    assert hedged.p995 < plain.p995 / 5
    assert hedged.requests <= hedged.calls * 1.035 + 11


def test_only_repeatable_requests_are_hedged(clients: Clients, destination: API) -> None:
    client = clients(destinations={"127.0.0.1": {"hedge": True, "max_concurrent": 10}})
    # The engine needs these to learn the usual latency. Any more could be hedged, and use up the budget.
    client.submit_many([{"url": destination.url} for _ in range(failover._BLOCK_SIZE)])
    until(lambda: not client.waiting)

    async def late(request: web.Request) -> web.Response:
        await asyncio.sleep(0.3)
        return web.Response()

    for method, more, requests in (
        ("POST", {}, 1),
        ("POST", {"idempotent_key": "k"}, 1),
        ("GET", {}, 2),
        ("POST", {"headers": {"Idempotency-Key": "k"}}, 2),
    ):
        destination.calls.clear()
        destination.always = late if requests == 1 else respond_when(lambda: len(destination.calls) == 2)
        assert client.queue_and_wait(destination.url, method=method, timeout=30, **more).ok
        assert len(destination.calls) == requests


def test_each_attempt_records_its_route_and_the_reason(clients: Clients, destination: API) -> None:
    destination.always = respond_by_path(down=503)  # type: ignore[arg-type]
    with api() as other:
        entries = [{"name": "main", "prefer": 200}, {"name": "spare", "url": other.url}]
        client = clients(destinations={"127.0.0.1": {"routes": entries}})
        job = client.submit_job(url=f"{destination.url}/down", max_retries=0)
        assert client.wait(job["job_id"], timeout=5).ok
        record = client._backend.store.reader.find(job["job_id"])
        assert record is not None
        first, second = [note for _, note in client._backend.store.reader.route_notes(record)]
        assert first.startswith("main (preferred): 503 after ")
        assert second.startswith("spare (main failed): 200 after ")
        strict = client.submit_job(url=destination.url, regions=["mars"], region_policy="strict")
        assert client.wait(strict["job_id"], timeout=5).reason == "no_route"
        assert client.queue_and_wait(f"{destination.url}/x", regions=["spare"], timeout=5).ok
        assert [call.path for call in other.calls] == ["/down", "/x"]


def test_race_cancels_the_slower_request_and_fanout_does_not(clients: Clients, destination: API) -> None:
    gone = threading.Event()

    async def slow(request: web.Request) -> web.Response:
        try:
            await asyncio.sleep(60)
        finally:
            gone.set()
        return web.Response()

    destination.always = slow
    with api() as other:
        other.always = respond_when(lambda: destination.calls)
        entries = [{"name": "slow"}, {"name": "fast", "url": other.url}]
        client = clients(grace=0, destinations={"127.0.0.1": {"routes": entries, "max_concurrent": 4}})
        job = client.submit_job(url=f"{destination.url}/x", regions=["slow", "fast"], execution_mode="race")
        assert job["status"] == "racing"
        assert client.wait(job["job_id"], timeout=5).ok
        # The slow request would time out only after 30 s.
        until(lambda: gone.is_set() and not client.waiting, within_s=20)
        everywhere = client.submit_job(url=f"{destination.url}/y", regions=["fast", "slow"], execution_mode="fanout")
        assert client.wait(everywhere["job_id"], timeout=5).ok
        # With fanout, the slow request continues.
        assert client.waiting == 1
        assert len(client.list()) == 4


def test_proxy_route_obeys_the_address_guard(clients: Clients, destination: API, closed_url: str) -> None:
    entries = [{"name": "proxy", "proxy": destination.url}]
    client: EZThrottle = clients(destinations={"*": {"routes": entries}})
    assert client.queue_and_wait(f"{closed_url}/there", timeout=5).ok
    assert "http://" + destination.calls[0].headers["Host"] == closed_url
    client.close()
    client = clients(destinations={"*": {"routes": entries}}, allow_private=False)
    assert client.queue_and_wait(f"{closed_url}/there", timeout=5).reason == "address_refused"
    assert len(destination.calls) == 1


def test_route_reported_down_by_another_process_is_avoided_until_update_or_timeout() -> None:
    reported: list[RouteHealth] = []
    routes = Routes([RouteEntry(name="a", prefer=200), RouteEntry(name="b")], reported.append)
    routes.apply_remote_update("a", 10.0, 1.0)

    def chosen(now: float) -> str:
        choice = routes.choose(now, safe=True)
        assert choice is not None
        choice.release()
        return choice.route.name

    # This process probes after 2.5 times the reported down period.
    assert [chosen(at) for at in (10.0, 12.0, 12.6)] == ["b", "b", "a"]
    routes.apply_remote_update("a", 13.0, 2.0)
    assert chosen(14.0) == "b"
    routes.apply_remote_update("a", 14.0, 0.0)
    assert chosen(14.0) == "a"
    # A remote update is not reported again.
    assert reported == []


def test_preferred_route_recovers_with_only_unrepeatable_requests(
    clients: Clients, destination: API, closed_url: str
) -> None:
    down = True

    async def respond(request: web.Request) -> web.Response:
        return web.Response(status=500 if down and request.path.startswith("/first") else 200)

    destination.always = respond
    entries = [
        {"name": "first", "url": f"{destination.url}/first", "prefer": 200},
        {"name": "second", "url": f"{destination.url}/second", "prefer": 100},
    ]
    client = clients(destinations={"127.0.0.1": {"routes": entries}})
    until = time.monotonic() + 60
    while True:
        client.queue_and_wait(f"{closed_url}/pay", method="POST", timeout=5)
        posts = [call.path for call in destination.calls if call.method == "POST"]
        if "/second/pay" in posts:
            down = False
        if posts[-1] == "/first/pay" and not down:
            break
        assert time.monotonic() < until
        time.sleep(0.02)
    # Two requests marked the route down, and one followed its recovery.
    assert posts.count("/first/pay") == 3


@pytest.mark.extended
@pytest.mark.parametrize("stall", ["before the requests are sent", "while the responses arrive"])
def test_event_loop_stall_marks_no_route_down(
    clients: Clients, destination: API, stall: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond(request: web.Request) -> web.Response:
        await asyncio.sleep(0.4)
        return web.Response()

    async def send(transport: HTTPTransport, request: Request) -> RawResponse | Failure:
        if request.url.endswith("/last"):  # as a garbage collection does
            delay_s = 0.3 if stall == "while the responses arrive" else 0.0
            asyncio.get_running_loop().call_later(delay_s, time.sleep, 2.2)
        for _ in range(2):  # connecting takes more than one turn of the event loop
            await asyncio.sleep(0.05)
        return await really_send(transport, request)

    really_send = HTTPTransport.send
    with api() as other:
        destination.always = other.always = respond
        entries = [{"name": "main", "prefer": 200}, {"name": "spare", "url": other.url}]
        client = clients(destinations={"127.0.0.1": {"routes": entries, "max_concurrent": 10}})
        client.queue_and_wait(destination.url, timeout=5)  # from now on a response is late after 1.6 s
        monkeypatch.setattr(HTTPTransport, "send", send)
        for job in client.submit_many([{"url": f"{destination.url}/{n}"} for n in (*range(9), "last")]):
            assert client.wait(job["job_id"], timeout=20).ok
        assert len(other.calls) <= 1  # to keep it warm
        # No request was repeated.
        assert len(destination.calls) + len(other.calls) == 11


def test_hanging_request_moves_to_a_recovered_route_without_new_traffic(clients: Clients, destination: API) -> None:
    ends = asyncio.Event()

    async def hang(request: web.Request) -> web.Response:
        await ends.wait()
        return web.Response()

    with api() as other:
        entries = [{"name": "main", "prefer": 200}, {"name": "spare", "url": other.url}]
        client = clients(destinations={"127.0.0.1": {"routes": entries, "max_concurrent": 10}})
        client.queue_and_wait(destination.url, timeout=5)
        other.always = respond_by_path(broken=503)
        for _ in range(2):
            client.queue_and_wait(f"{destination.url}/broken", regions=["spare"], max_retries=0, timeout=5)
        assert client.destinations()[0].routes == {"main": True, "spare": False}
        destination.always = hang
        begun = time.monotonic()
        assert client.queue_and_wait(destination.url, timeout=20).ok
        # The request would time out only after 30 s.
        assert time.monotonic() - begun < 15
        destination.always = None


def two_routes(clients: Clients, spare: API) -> EZThrottle:
    entries = [{"name": "main", "prefer": 200}, {"name": "spare", "url": spare.url}]
    return clients(destinations={"127.0.0.1": {"routes": entries, "max_concurrent": 10}})


@pytest.mark.parametrize("root_status", [404, 501])
def test_slow_requests_on_a_healthy_route_are_sent_once(clients: Clients, destination: API, root_status: int) -> None:
    async def respond(request: web.Request) -> web.Response:
        await asyncio.sleep(1.5 if request.path == "/report" else 0.0)
        return web.Response(status=root_status if request.path == "/" else 200)

    destination.always = respond
    with api() as spare:
        client = two_routes(clients, spare)
        client.queue_and_wait(f"{destination.url}/quick", timeout=5)
        jobs = client.submit_many([{"url": f"{destination.url}/report"}] * 3)
        assert all(client.wait(job["job_id"], timeout=20).ok for job in jobs)
        assert 3 == (destination.paths + spare.paths).count("/report")
        assert destination.paths.count("/") <= 5
        assert all(client.destinations()[0].routes.values())


def test_a_request_leaves_a_route_that_answers_nothing(clients: Clients, destination: API) -> None:
    with api() as spare:
        client = two_routes(clients, spare)
        client.queue_and_wait(destination.url, timeout=5)
        destination.always = respond_when(lambda: spare.calls)
        # The request would time out only after a minute.
        assert client.queue_and_wait(f"{destination.url}/report", timeout=20).ok
        assert ["/report"] == spare.paths


def test_a_post_is_rerouted_after_a_status_that_its_policy_names(clients: Clients, destination: API) -> None:
    destination.always = respond_by_path(pay=502)
    with api() as spare:
        client = two_routes(clients, spare)
        options = {"method": "POST", "timeout": 20}
        assert "outcome_unknown" == client.queue_and_wait(f"{destination.url}/pay", **options).reason
        assert client.queue_and_wait(f"{destination.url}/pay", retry_policy={"reroute_codes": [502]}, **options).ok
