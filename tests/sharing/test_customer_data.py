"""No valid ``Customer`` makes a worker take a healthy Redis for a lost one, or fails a request."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from ezthrottle_provider import Customer, Provider, WSGIFairQueue
from ezthrottle_provider.instrumentation import SharingLost
from testsupport.helpers import until

CUSTOMERS = {
    "a long id": Customer("\U0001f600" * 256, name="\U0001f600" * 60),
    "an id like a pattern": Customer("{a}/%s \\ *:\"'"),
    "a tiny weight": Customer("acme", weight=5e-324),
    "a huge weight": Customer("acme", weight=1.7e308),
    "a huge whole weight": Customer("acme", weight=10**400),
}
PLAN = {"rps": 10_000, "max_concurrent": 3, "quota": "1000000/day"}


@pytest.mark.parametrize("shared_queue", [False, True], ids=["its own queue", "a shared queue"])
@pytest.mark.parametrize("customer", CUSTOMERS)
def test_limits_stay_shared(own_server, customer, shared_queue):
    provider = Provider(
        redis_url=f"{own_server.url}?socket_timeout=5",
        secret="the secret of the process of this test",
        resolve=lambda key: CUSTOMERS[customer] if key != "other" else Customer(key),
        max_concurrent_total=4,
        tiers={"default": {**PLAN, "shared_queue": shared_queue}},
        routes=[{"path": "/", "max_concurrent": 2}],
    )
    events = []
    provider.hooks.add(events.append)
    queue = WSGIFairQueue(answer, provider=provider)
    statuses = set()

    def get(key):
        environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/", "HTTP_X_API_KEY": key, "REMOTE_ADDR": "192.0.2.1"}
        queue(environ, lambda status, headers, *error: statuses.add(status)).close()

    with closing(provider), ThreadPoolExecutor(9) as threads:
        list(threads.map(get, ["first", "second", "other"] * 10))
        synced = provider.runtime.redis.thread.state.exchanges
        until(lambda: provider.runtime.redis.thread.state.exchanges >= synced + 2)
    assert ({"200 OK"}, []) == (statuses, [event for event in events if isinstance(event, SharingLost)])


def answer(environ, start_response):
    start_response("200 OK", [])
    return []
