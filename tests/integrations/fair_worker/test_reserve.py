"""The dispatcher keeps room from the first request on, and knows the app's routes and credentials as it starts."""

import pytest

from tests.integrations.fair_worker.servers import response_of, statuses
from testsupport.helpers import until

PLACES = 8
HEAVY_PLACES = 6
LAYOUTS = {"threads": ("--threads", PLACES), "workers": ("--workers", 2, "--threads", PLACES // 2)}


def flood(server, paths, key="heavy", *, holding=HEAVY_PLACES):
    clients = [server.send(path, key) for path in paths]
    until(lambda: len(server.lines("holding")) >= holding)
    return clients


def started(server):
    """Wait until a worker has loaded the app, without naming a customer."""
    assert 200 == server.get("/free").status
    return server


@pytest.mark.parametrize("app", ["flask", "django"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_first_wave_of_long_requests_leaves_room(gunicorn, app, layout):
    server = gunicorn(*LAYOUTS[layout], app=app, trust_keys=True, max_wait=60)
    clients = flood(started(server), ["/hold"] * 20)

    assert 200 == server.get(key="quiet").status
    assert HEAVY_PLACES == len(server.lines("holding"))
    server.release()
    assert [200] * 20 == statuses(clients)


def test_control_without_the_reserve_it_takes_every_thread(gunicorn):
    server = started(gunicorn("--threads", PLACES, trust_keys=True, max_wait=60, reserve=False))
    flood(server, ["/hold"] * 20, holding=PLACES)


@pytest.mark.parametrize("app", ["flask", "django"])
def test_a_new_slug_is_no_new_route(gunicorn, app):
    server = started(gunicorn("--threads", PLACES, app=app, trust_keys=True, max_wait=60))
    flood(server, [f"/reports/{name}-report?hold=1" for name in "abcdefghijkl"])

    assert 200 == server.get(key="quiet").status
    assert HEAVY_PLACES == len(server.lines("holding"))


def test_users_that_the_app_has_not_named_yet_take_turns_by_their_credential(gunicorn):
    server = started(gunicorn("--threads", PLACES, app="django", max_wait=60))
    flood(server, ["/hold"] * 20, holding=PLACES // 2)
    assert 200 == server.get(key="quiet").status


def test_files_that_other_middleware_serves_are_not_limited(gunicorn):
    tiers = {"default": {"max_concurrent": 1}}
    server = started(gunicorn("--threads", PLACES, app="django", trust_keys=True, max_wait=60, tiers=tiers))
    # The second request starts when the dispatcher has learned how the first one ended.
    assert [200, 200] == [server.get(path, "visitor").status for path in ("/static/first.css", "/work")]
    clients = flood(server, [f"/static/{number}.png?hold=1" for number in range(3)], "visitor", holding=3)
    server.release()
    assert [200] * 3 == statuses(clients)


@pytest.mark.parametrize("path", ["/health", "/healthz"])
def test_a_probe_gets_through_while_every_worker_is_busy(gunicorn, path):
    server = gunicorn(app="wsgi", trust_keys=True, max_wait=60)
    server.get()
    [holder] = server.hold()

    assert not server.get(path).json()["is_main"]
    server.release()
    assert 200 == response_of(holder).status
