"""What operators have changed in Redis holds from a worker's first request, and a Redis that is down delays little."""

import asyncio
import socket
from contextlib import closing

import pytest

from ezthrottle_provider import ASGIFairQueue, Customer, Provider, WSGIFairQueue
from tests.inbound.servers.server_harness import Server
from testsupport.inbound.asgi_calls import Exchange, hello

SECRET = "only for this test, and long enough"
# The longest that a URL can set. With the default, a Redis that stalls on a busy machine would count as down.
TIMEOUTS = "socket_timeout=1&socket_connect_timeout=1"
GUNICORN = "gunicorn first_request_site:app --bind unix:web"
FAIR_WORKER = f"{GUNICORN} -k gunicorn_ezthrottle.FairWorker"
SERVERS = {
    "uvicorn": ("asgi", "uvicorn first_request_site:app --uds web --lifespan off"),
    "gunicorn": ("wsgi", f"{GUNICORN} --threads 4 --preload"),
    "gevent": ("wsgi", f"{GUNICORN} -k gevent"),
    "FairWorker": ("wsgi", f"{FAIR_WORKER} --workers 2 --preload"),
}

pytestmark = pytest.mark.slow


@pytest.fixture
def shared(store_server, tmp_path):
    """The options of an app with Redis."""
    namespace = store_server.fresh_namespace()
    url = f"{store_server.url}?{TIMEOUTS}"
    return {"redis_url": url, "namespace": namespace, "secret": SECRET, "state_dir": str(tmp_path)}


@pytest.fixture
def operator(shared, tmp_path):
    """A script on another machine, so its changes arrive only through Redis."""
    with closing(Provider(**{**shared, "state_dir": str(tmp_path / "elsewhere")})) as script:
        yield script


@pytest.fixture
def first_responses(shared, tmp_path, monkeypatch):
    """Return a function that starts a server, and returns its responses to one request of each customer at once."""
    servers = []

    def ask(kind, customers, more=""):
        interface, command = SERVERS[kind]
        monkeypatch.setenv("INTERFACE", interface)
        server = Server(kind, command, tmp_path)
        servers.append(server)
        lines = "".join(f'{key} = "{value}"\n' for key, value in shared.items())
        (tmp_path / "ezthrottle.toml").write_text(f"[inbound]\n{lines}{more}")
        server.start()

        connections = [server.connection() for _ in customers]
        for connection, customer in zip(connections, customers, strict=True):
            connection.request("GET", "/", headers={"x-api-key": customer, "connection": "close"})
        responses = [connection.getresponse() for connection in connections]
        for response in responses:
            response.close()
        return responses

    yield ask
    for server in servers:
        server.kill()


@pytest.mark.parametrize("kind", SERVERS)
def test_a_paused_customer_gets_none_of_a_servers_first_requests(operator, first_responses, kind):
    operator.pause("acme")
    assert [429] * 8 + [200] == [one.status for one in first_responses(kind, ["acme"] * 8 + ["ben"])]


@pytest.mark.parametrize("kind", ["uvicorn", "FairWorker"])
def test_a_queue_that_is_off_rejects_none_of_them(operator, first_responses, kind):
    operator.off()
    strict = "max_wait = 1\ntiers.default.rps = 0.01\ntiers.default.burst = 1\n"
    assert [200] * 4 == [one.status for one in first_responses(kind, ["acme"] * 4, strict)]


@pytest.mark.parametrize("kind", ["gunicorn", "FairWorker"])
def test_an_operators_limit_holds_for_them(operator, first_responses, kind):
    operator.limit("acme", rps=0.01)
    statuses = [one.status for one in first_responses(kind, ["acme"] * 4, "max_wait = 1\n")]
    assert statuses.count(429) >= 3, statuses


def wsgi_status(app):
    statuses = []
    environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/", "REMOTE_ADDR": "192.0.2.1", "HTTP_X_API_KEY": "acme"}
    body = app(environ, lambda status, headers: statuses.append(int(status[:3])))
    list(body)
    getattr(body, "close", list)()
    return statuses[0]


def plain(environ, start_response):
    start_response("200 OK", [])
    return [b""]


@pytest.mark.parametrize(("is_paused", "status"), [(True, 429), (False, 200)], ids=["paused", "control"])
def test_a_pause_holds_from_the_first_request_in_an_unknown_server(shared, operator, is_paused, status):
    operator.pause("acme" if is_paused else "ben")
    with closing(Provider(resolve=Customer, **shared)) as provider:
        assert status == wsgi_status(WSGIFairQueue(plain, provider=provider))


async def test_a_redis_that_does_not_answer_blocks_no_event_loop_and_is_waited_for_once(shared):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"redis://127.0.0.1:{silent.getsockname()[1]}?{TIMEOUTS}"
        with closing(Provider(**{**shared, "redis_url": url})) as provider:
            app = ASGIFairQueue(hello, provider=provider)
            first = asyncio.create_task(Exchange(key=b"acme").through(app))
            await asyncio.sleep(0)
            assert not first.done()

            assert 200 == (await first).status
            assert not provider.runtime.redis.thread.awaits_first_poll
