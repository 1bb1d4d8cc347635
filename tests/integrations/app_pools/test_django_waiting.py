"""Django requests wait for their slot before the app's middleware opens a connection, and nothing else changes."""

import json
import socket
import struct
from http.client import HTTPResponse

import psycopg
import pytest

from tests.integrations.fair_worker.servers import Gunicorn, Response
from testsupport.helpers import until

pytestmark = pytest.mark.slow

SITE = "tests.integrations.app_pools.tenant_site"
SERVERS = {"ASGI": ("asgi", "uvicorn_worker.UvicornWorker"), "threads": ("wsgi", "gthread")}
MAX_CONNECTIONS = 20
FLOOD = 30


def response_of(client):
    """Connections are kept alive: gunicorn's threaded worker stops for two seconds for each that it has to close."""
    with client, HTTPResponse(client) as response:
        response.begin()
        headers = {name.lower(): value for name, value in response.getheaders()}
        return Response(response.status, headers, response.read())


def statuses(clients):
    return [response_of(client).status for client in clients]


def reset(client):
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()


class Site(Gunicorn):
    def send(self, path="/items/1", key="heavy", **headers):
        return super().send(path, key, **headers)

    def get(self, path="/items/1", key="heavy", **headers):
        return response_of(self.send(path, key, **headers))

    def repeat(self, path="/items/1", key="heavy", **headers):
        """Send as many requests as it takes for the next one to queue early."""
        assert [200] * 3 == [self.get(path, key, **headers).status for _ in range(3)]

    def occupy(self):
        holder = self.send("/hold", "holder")
        until((self.folder / "holding").exists)
        return holder

    @property
    def state(self):
        return self.get("/-/state").json()

    def reaches(self, **expected):
        until(lambda: expected.items() <= self.state.items())


@pytest.fixture(scope="module")
def limited_url(postgres_url):
    with psycopg.connect(postgres_url, autocommit=True) as admin:
        admin.execute(f"CREATE ROLE tenants LOGIN CONNECTION LIMIT {MAX_CONNECTIONS}")
        yield postgres_url.replace("postgres@", "tenants@")
        admin.execute("DROP ROLE tenants")


@pytest.fixture(params=SERVERS)
def start(request, limited_url, tmp_path):
    app, worker = SERVERS[request.param]
    sites = []

    def start(env=None, **options):
        env = {"DATABASE_URL": limited_url, **(env or {})}
        options = {"trust_keys": True, **options}
        sites.append(Site(tmp_path, "--threads", 100, site=SITE, app=app, worker=worker, env=env, **options))
        return sites[-1]

    yield start
    for site in sites:
        site.stop()


@pytest.mark.parametrize(
    ("env", "options"),
    [
        ({}, {}),
        ({"OURS_FIRST": "1"}, {}),
        ({"NAMES_CUSTOMERS": "1"}, {"trust_keys": False}),
        ({}, {"identify": "user", "trust_keys": False}),
    ],
    ids=["keys", "ours first", "set_customer", "users"],
)
def test_a_flood_on_a_new_route_leaves_connections_for_other_tenants(start, env, options):
    site = start(env, **options)
    holder = site.occupy()
    flood = [site.send(f"/items/{number}") for number in range(FLOOD)]
    site.reaches(queued=FLOOD)
    # The holder, and the first requests, which have shown what the route does.
    assert site.state["connected"] <= 5

    quiet = site.send(key="quiet")
    site.reaches(queued=FLOOD + 1)
    site.release()
    assert 200 == response_of(holder).status
    assert b"quiet" == response_of(quiet).body
    assert [b"heavy"] * FLOOD == [response_of(client).body for client in flood]
    site.reaches(running=0)


def test_greenlets_wait_without_their_persistent_connections(postgres_url, tmp_path):
    env = {"DATABASE_URL": postgres_url, "DATABASE": json.dumps({"CONN_MAX_AGE": 60})}
    site = Site(tmp_path, site=SITE, app="wsgi", worker="gevent", env=env, trust_keys=True)
    try:
        site.repeat()
        site.occupy()
        for _ in range(5):
            site.send()
        site.reaches(queued=5, connected=1)
    finally:
        site.stop()


def test_control_without_fair_pools_a_flood_takes_all_connections(start):
    site = start(fair_pools=False)
    site.occupy()
    for number in range(FLOOD):
        site.send(f"/items/{number}")
    until(lambda: "too many connections" in site.log or site.get("/free", "quiet").status == 500)


def test_requests_queue_at_the_view_if_the_middleware_opens_no_connection(start):
    site = start({"NEVER_CONNECTS": "1"})
    site.repeat()
    site.occupy()
    for _ in range(5):
        site.send()
    site.reaches(queued=5, connected=6)


def test_requests_that_need_no_slot_pass_their_customers_flood(start):
    site = start()
    site.repeat()
    site.repeat("/free")
    site.repeat("/stream")
    assert b"rendered" == site.get("/pages/1").body
    assert 302 == site.get("/stream", x_answer="redirect").status
    site.occupy()
    site.send()
    site.reaches(queued=1, connected=1)

    assert [b"cached"] * 5 == [response_of(client).body for client in [site.send("/pages/1") for _ in range(5)]]
    assert 200 == site.get("/free").status
    assert 404 == site.get("/unknown").status
    assert 302 == site.get("/stream", x_answer="redirect").status
    assert 302 == site.get("/items/1", "another key", x_answer="redirect").status
    assert 302 == site.get("/items/1", host="another.example", x_answer="redirect").status


def test_the_first_hit_in_djangos_site_cache_passes_after_many_misses(start):
    site = start({"SITE_CACHE": "1"})
    assert [200] * 5 == [site.get(f"/items/{number}").status for number in range(5)]
    site.occupy()
    assert 200 == site.get("/items/1").status


def test_a_nested_call_passes_the_request_that_has_made_it(start):
    site = start()
    site.repeat()
    site.repeat("/outer")


def test_rejections_pass_the_middleware_a_few_at_a_time(start):
    site = start(max_queue=1)
    site.repeat()
    site.occupy()
    site.send()
    site.reaches(queued=1)

    rejected = [site.send(x_after="go") for _ in range(FLOOD)]
    site.reaches(connected=1 + 4)
    assert 200 == site.get("/free", "quiet").status
    (site.folder / "go").touch()
    responses = [response_of(client) for client in rejected]
    assert {(429, "*")} == {(one.status, one.headers.get("access-control-allow-origin")) for one in responses}


def test_a_paused_customer_is_rejected_without_a_wait(start):
    site = start({"NAMES_CUSTOMERS": "1"}, trust_keys=False)
    site.repeat()
    site.occupy()
    site.get("/-/pause/heavy")
    assert set(statuses([site.send() for _ in range(FLOOD)])) <= {429, 503}


def test_requests_that_time_out_together_all_get_their_rejection(start):
    site = start(max_wait=10)
    site.repeat()
    site.occupy()
    flood = [site.send() for _ in range(FLOOD)]
    site.reaches(queued=FLOOD, connected=1)

    site.get("/-/advance/30")
    assert set(statuses(flood)) <= {429, 503}


def test_a_quota_counts_each_request_once_and_rejects_without_a_wait(start):
    site = start({"NAMES_CUSTOMERS": "1"}, trust_keys=False)
    site.repeat()
    site.repeat("/limited")
    site.occupy()

    responses = [response_of(client) for client in [site.send("/limited") for _ in range(FLOOD)]]
    assert {(429, "*")} == {(one.status, one.headers.get("access-control-allow-origin")) for one in responses}


def test_the_view_that_the_middleware_selects_decides_the_policy(start):
    site = start()
    site.repeat("/limited", x_urls="other")
    assert [200, 200, 200, 429] == [site.get("/limited").status for _ in range(4)]

    site.repeat()
    exempt = site.send(x_urls="other", x_after="go")
    site.reaches(connected=1, running=0)
    (site.folder / "go").touch()
    assert "x-ezthrottle-rps" not in response_of(exempt).headers


def test_a_request_of_another_user_than_expected_counts_for_that_user(start):
    site = start(identify="user", trust_keys=False, tiers={"default": {"quota": "4/day"}})
    site.repeat(x_user="anna")
    assert [200] * 4 + [429] == [site.get(x_user="ben").status for _ in range(5)]
    assert [200, 429] == [site.get(x_user="anna").status for _ in range(2)]
    site.reaches(running=0)


def test_every_exit_frees_an_early_slot(start):
    site = start()
    for answer, status in (("redirect", 302), ("error", 500), ("replace", 304), ("none", 200)):
        site.repeat("/stream", answer)
        client = site.send("/stream", answer, x_answer=answer, x_before=answer)
        site.reaches(running=1, connected=1)
        (site.folder / answer).touch()
        assert status == response_of(client).status
        site.reaches(running=0)


def test_a_client_that_leaves_frees_its_place_in_the_queue_and_its_early_slot(start):
    site = start()
    site.repeat()
    running = site.send(x_before="go")
    site.reaches(running=1, connected=1)
    queued = site.send()
    site.reaches(queued=1, connected=1)

    reset(queued)
    site.reaches(queued=0)
    reset(running)
    (site.folder / "go").touch()
    site.reaches(running=0, connected=0)
    assert 200 == site.get().status


def test_a_request_that_stalls_in_the_middleware_gives_up_its_slot(start):
    """It might wait there for the pooled connection of the queued request."""
    site = start()
    site.repeat()
    stalled = site.send(x_before="go")
    site.reaches(running=1, connected=1)
    queued = site.send(key="quiet")
    site.reaches(queued=1, connected=2)

    site.get("/-/advance/2")
    assert 200 == response_of(queued).status
    (site.folder / "go").touch()
    assert 200 == response_of(stalled).status
    site.reaches(running=0)


def test_requests_that_hold_the_whole_pool_go_before_those_that_have_queued_early(start):
    site = start({"DATABASE": json.dumps({"OPTIONS": {"pool": {"min_size": 3}}})}, reserve=False)
    site.repeat()
    holder = site.occupy()
    early = [site.send() for _ in range(5)]
    site.reaches(queued=5, connected=1)
    late = [site.send(f"/named/{name}") for name in ("anna", "ben", "carl")]
    site.reaches(queued=7, connected=3)

    site.release()
    assert [200] * 9 == statuses([holder, *early, *late])


def test_switching_the_queue_off_ends_early_waits(start):
    site = start()
    site.repeat()
    site.occupy()
    queued = [site.send() for _ in range(5)]
    site.reaches(queued=5, connected=1)

    site.get("/-/off")
    assert [200] * 6 == statuses([*queued, site.send()])


def test_nothing_waits_in_dry_run(start):
    site = start(enforce=False)
    site.repeat()
    site.occupy()
    assert 200 == site.get().status
