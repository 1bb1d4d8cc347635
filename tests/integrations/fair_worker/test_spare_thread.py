"""The metrics and the dashboard answer while long requests hold all places. Nothing else gets the spare thread."""

import re
import select
import signal

import pytest

from gunicorn_ezthrottle import FairWorker
from tests.integrations.fair_worker.servers import response_of, statuses
from tests.integrations.fair_worker.site import TOKEN
from testsupport.helpers import until

BEARER = {"authorization": f"Bearer {TOKEN}"}


class WorkerWithoutSpare(FairWorker):
    has_spare_thread = False


def is_answered(client):
    readable, _, _ = select.select([client], [], [], 0)
    return bool(readable)


@pytest.mark.parametrize(
    ("arguments", "places"), [((), 1), (("--workers", 2), 2), (("--threads", 2), 2)], ids=["one", "workers", "threads"]
)
def test_metrics_and_dashboard_answer_while_all_places_are_held(gunicorn, arguments, places):
    server = gunicorn(*arguments, trust_keys=True, max_wait=60)
    server.get()
    holders = server.hold(places)
    waiting = [server.send(key="flood") for _ in range(5)]

    # A few turns are decided before a place is free, and those requests do not count as waiting.
    until(lambda: re.search(rb'_inbound_waiting{pool="default"} [1-5]', server.get("/metrics").body))
    assert 200 == server.get("/-/queue/", **BEARER).status
    assert not any(map(is_answered, holders + waiting))
    server.release()
    assert [200] * (places + 5) == statuses(holders + waiting)


def test_control_without_the_spare_thread_a_scrape_waits_for_a_place(gunicorn):
    server = gunicorn(worker=f"{__name__}.WorkerWithoutSpare", trust_keys=True, max_wait=1)
    server.get()
    server.hold()
    scrape = server.send("/metrics")

    # This request has waited much longer than a scrape does for a spare thread.
    assert 429 == server.get(key="later").status
    assert not is_answered(scrape)
    server.release()
    assert 200 == response_of(scrape).status


def test_the_spare_thread_serves_no_other_path_and_only_while_the_worker_is_busy(gunicorn):
    server = gunicorn(app="wsgi", trust_keys=True, max_wait=60)
    assert server.get("/metrics").json()["is_main"]
    server.hold()
    others = [server.send(path) for path in ("/work", "/health-plans", "/-/other", "/-/queued", "/metrics/more")]

    facts = server.get("/metrics").json()
    assert (False, True) == (facts["is_main"], facts["multithread"])
    server.release()
    assert [True] * len(others) == [response_of(client).json()["is_main"] for client in others]


def test_a_worker_that_stops_finishes_the_request_in_its_spare_thread(gunicorn):
    server = gunicorn(app="wsgi")
    server.get()
    server.hold()
    scrape = server.send("/metrics?name=scrape&s=0.7")
    until(lambda: ["scrape"] == server.lines("served"))

    server.master.send_signal(signal.SIGTERM)
    server.release()
    assert 200 == response_of(scrape).status
    until(lambda: not server.processes())


@pytest.mark.parametrize("victim", ["worker", "dispatcher"])
def test_there_is_a_spare_thread_again_after_a_process_was_killed(gunicorn, victim):
    server = gunicorn(app="wsgi")
    worker_id = server.get().json()["pid"]
    [dispatcher] = server.dispatchers()
    [worker] = [process for process in server.processes() if process.pid == worker_id]
    {"worker": worker, "dispatcher": dispatcher}[victim].kill()
    until(lambda: 200 == server.get().status)

    server.hold()
    assert 200 == server.get("/metrics").status
