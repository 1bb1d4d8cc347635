"""Django's pool on real servers: from the first request on, also if other middleware takes the connection."""

import pytest

from tests.integrations.fair_worker.servers import FAIR, Gunicorn, response_of, statuses
from testsupport.helpers import until

pytestmark = pytest.mark.slow

SITE = "tests.integrations.app_pools.django_site"
SERVERS = {
    "ASGI": ("asgi", "uvicorn_worker.UvicornWorker"),
    "FairWorker": ("wsgi", FAIR),
    "threads": ("wsgi", "gthread"),
}


@pytest.fixture
def django(postgres_url, tmp_path):
    servers = []

    def start(name, first_query="", **options):
        app, worker = SERVERS[name]
        env = {"DATABASE_URL": postgres_url, "FIRST_QUERY": first_query}
        servers.append(Gunicorn(tmp_path, "--threads", 40, site=SITE, app=app, worker=worker, env=env, **options))
        return servers[-1]

    yield start
    for server in servers:
        server.stop()


def state_of(server):
    return server.get("/state", connection="close").json()


@pytest.mark.parametrize("name", SERVERS)
def test_the_very_first_requests_leave_room(django, name):
    server = django(name)
    flood = [server.send("/hold", "heavy") for _ in range(19)]
    until(lambda: state_of(server)["queued"] + state_of(server)["pool"].get("waiting", 0) >= 12)

    assert 200 == server.get("/items", "quiet", connection="close").status
    [holder, *_] = state_of(server)["pool"]["holders"]
    assert ("GET /hold", True) == (holder["route"], 4 <= holder["held"] < 8)
    server.release()
    assert [200] * len(flood) == statuses(flood)


@pytest.mark.parametrize("name", ["ASGI", "FairWorker"])
def test_a_connection_that_earlier_middleware_takes_counts_for_the_customer(django, name):
    server = django(name, "SELECT 1")
    flood = [server.send("/hold", "heavy") for _ in range(12)]
    until(lambda: state_of(server)["pool"].get("waiting", 0) + state_of(server)["queued"] >= 5)
    # Counted as its address at first, the flood would have two shares, and the quiet customer would be in one of them.
    assert "ip:127.0.0.1" not in str(state_of(server)["pool"]["holders"])

    assert 200 == server.get("/items", "quiet", connection="close").status
    server.release()
    assert [200] * len(flood) == statuses(flood)


@pytest.mark.parametrize("name", ["ASGI", "threads"])
@pytest.mark.parametrize(
    "first_query",
    [
        "SET application_name = 'acme'",
        "RESET application_name; SET application_name = 'acme'",
        "/* tenant */ SELECT 1, set_config('application_name', 'acme', false)",
    ],
)
def test_a_queued_request_keeps_what_earlier_middleware_has_set_on_its_connection(django, name, first_query):
    server = django(name, first_query, max_concurrent=1)
    holder = server.send("/hold", "heavy")
    until((server.folder / "holding").exists)
    queued = [server.send("/items", f"customer {number}") for number in range(3)]
    until(lambda: state_of(server)["queued"] == 3)

    server.release()
    assert [b"acme"] * 4 == [response_of(client).body for client in (holder, *queued)]
