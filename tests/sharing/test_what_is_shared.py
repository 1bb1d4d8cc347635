"""The manual's word on what is shared, on real servers: how often does a customer get each limit?"""

import re
from itertools import count
from typing import NamedTuple

import pytest

from ezthrottle_provider.config import CustomerEntry, InboundConfig, Route, Tier
from ezthrottle_provider.config.schema import options_of
from tests.sharing.plan_servers import FAIR_WORKER, SITE, THREADS, UVICORN, Servers, has_response, status_of
from testsupport.helpers import ROOT, until

pytestmark = pytest.mark.slow


class Limit(NamedTuple):
    name: str  # as the manual has it
    amount: int
    tier: str = "default"
    path: str = "/work"
    options: tuple = ()  # that would get in the way of the other limits
    is_of_all_customers: bool = False


RARE = 0.001  # requests a second, so that only a burst starts
LIMITS = (
    Limit("`rps`", 1, tier="steady"),
    Limit("`burst`", 3, tier="paced"),
    Limit("`max_concurrent` of a customer, tier", 3, tier="capped"),
    Limit("or route", 3, path="/limited"),
    Limit("`rps_total`", 1, tier="allpaced", is_of_all_customers=True),
    Limit("`max_concurrent_total` of a tier", 3, tier="allcapped", is_of_all_customers=True),
    Limit("or the app", 3, options=(("max_concurrent_total", 3),), is_of_all_customers=True),
    Limit("Quotas", 10, tier="counted"),
    Limit("Quotas", 10, tier="exact"),
    Limit("Quotas", 10, path="/work?login=ada", is_of_all_customers=True),
    Limit("`max_concurrent` of the app", 3, options=(("max_concurrent", 3),), is_of_all_customers=True),
    Limit("route pool", 3, path="/pooled", is_of_all_customers=True),
    Limit("the app's `max_streams`", 3, path="/stream"),
    Limit("a plan's `max_streams`", 3, tier="streaming", path="/stream"),
)
OPTIONS = {
    "resolve": f"{SITE}:customer_of",
    "max_wait": 0.1,
    "reserve": False,
    "max_streams": 3,
    "tiers": {
        "steady": {"rps": RARE},
        "paced": {"rps": RARE, "burst": 3},
        "capped": {"max_concurrent": 3},
        "allpaced": {"shared_queue": True, "rps_total": RARE},
        "allcapped": {"shared_queue": True, "max_concurrent_total": 3},
        "streaming": {"max_streams": 3},
        "counted": {"quota": "10/hour"},
        "exact": {"quota": "10/hour", "strategy": "moving-window"},
    },
    "routes": [
        {"path": "/limited", "max_concurrent": 3},
        {"path": "/pooled", "pool": "pooled"},
        {"path": "/stream", "hold": "none"},
    ],
    "pools": {"pooled": {"max_concurrent": 3}},
}


class Layout(NamedTuple):
    command: str
    servers: int
    workers: int
    has_redis: bool = False


LAYOUTS = {
    "one worker": Layout(UVICORN, 1, 1),
    "several workers": Layout(UVICORN, 1, 2),
    "several workers of FairWorker": Layout(FAIR_WORKER, 1, 2),
    "several servers with Redis": Layout(UVICORN, 2, 1, has_redis=True),
    "several servers of FairWorker with Redis": Layout(FAIR_WORKER, 2, 1, has_redis=True),
}


def sentences_of_the_manual():
    """Return that on the shared limits, and that on those of each worker."""
    section = (ROOT / "docs/deploy.md").read_text().partition("## What is shared")[2].partition("\n#")[0]
    return " ".join(section.split()).split(". ")


def times_granted(servers, layout, limit, *, expected):
    """Return how many times its amount a limit admits, if requests go to all workers in turn."""
    customers = count()

    def admits_any():
        connections = servers.connect_to_each(pins_workers=layout.command != FAIR_WORKER)
        names = [f"{limit.tier}{next(customers) if limit.is_of_all_customers else ''}" for _ in connections]
        keys = [f"{limit.tier}-{name}{len(limit.path)}" for name in names]
        return any([servers.is_admitted(one, limit.path, key) for one, key in zip(connections, keys, strict=True)])  # noqa: C419

    # On a busy machine, a request may be rejected before the line of a total has answered.
    until(lambda: servers.started >= expected * limit.amount, admits_any, within_s=20)
    until(lambda: not admits_any() or servers.started > 3 * limit.amount)
    admitted = servers.started
    servers.end_requests()
    return admitted / limit.amount


def test_the_manual_lists_the_limits_that_are_tried():
    shared, of_each_worker = sentences_of_the_manual()
    assert all((limit.name in shared) != (limit.name in of_each_worker) for limit in LIMITS)

    tables = (InboundConfig, Tier, CustomerEntry, Route)
    keys = {
        key for table in tables for key in options_of(table) if re.match("rps|burst|max_concurrent|max_streams", key)
    }
    assert keys == set(re.findall("`(.+?)`", shared + of_each_worker))


@pytest.mark.parametrize("name", LAYOUTS)
def test_each_limit_holds_where_the_manual_says(name, server, tmp_path):
    layout = LAYOUTS[name]
    shared, _ = sentences_of_the_manual()
    expected = {limit: 1 if limit.name in shared else layout.servers * layout.workers for limit in LIMITS}

    found = {}
    for options in dict.fromkeys(limit.options for limit in LIMITS):
        with Servers(
            tmp_path,
            layout.command,
            app="fastapi" if layout.command == UVICORN else "flask",
            servers=layout.servers,
            workers=layout.workers,
            redis=server if layout.has_redis else None,
            **OPTIONS | dict(options),
        ) as servers:
            for limit in (one for one in LIMITS if one.options == options):
                found[limit] = times_granted(servers, layout, limit, expected=expected[limit])
        for signal in tmp_path.glob("hold*"):
            signal.unlink()
    assert expected == found


# -- one export at a time, in apps that name their customers

REPLICAS = {
    "FastAPI": ("fastapi", UVICORN),
    "Django": ("django", THREADS),
    "Flask": ("flask", THREADS),
    "Django on FairWorker": pytest.param("django", FAIR_WORKER),
}


@pytest.mark.parametrize(("app", "command"), REPLICAS.values(), ids=REPLICAS)
def test_one_export_at_a_time_on_six_new_replicas(app, command, server, tmp_path):
    with Servers(tmp_path, command, app=app, servers=6, redis=server, max_wait=120) as servers:
        exports = [*servers.connect_to_each(), *servers.connect_to_each()]
        for connection in exports:
            servers.send(connection, "/export", "default-acme")
        until(lambda: servers.started)

        # The customer's other routes, and the exports of others, are free on each replica.
        for path, key in (("/items", "default-acme"), ("/export", "default-globex")):
            for connection in servers.connect_to_each():
                servers.send(connection, path, key, is_held=False)
                assert 200 == status_of(connection)

        # Its other key is known by now too, and shares the limit.
        for connection in servers.connect_to_each():
            servers.send(connection, "/items", "default-acme-second", is_held=False)
            assert 200 == status_of(connection)
            exports.append(connection := next(one for one in servers.connect_to_each() if one.port == connection.port))
            servers.send(connection, "/export", "default-acme-second")

        assert (1, []) == (servers.started, list(filter(has_response, exports)))
        servers.end_requests()
        assert [200] * 18 == [status_of(connection) for connection in exports]


def test_control_without_redis_each_replica_runs_an_export(tmp_path):
    with Servers(tmp_path, UVICORN, servers=2, max_wait=0) as servers:
        assert [True, True] == [
            servers.is_admitted(one, "/export", "default-acme") for one in servers.connect_to_each()
        ]
        assert not any(servers.is_admitted(one, "/export", "default-acme") for one in servers.connect_to_each())


@pytest.mark.parametrize(("app", "command"), REPLICAS.values(), ids=REPLICAS)
def test_a_plans_limit_counts_the_first_request_of_a_key(app, command, tmp_path):
    with Servers(tmp_path, command, app=app, max_wait=0, tiers={"free": {"max_concurrent": 2}}) as servers:
        admitted = [servers.is_admitted(*servers.connect_to_each(), "/work", "free-acme") for _ in range(4)]
        assert [True, True, False, False] == admitted


def test_waiting_exports_leave_half_of_the_threads(tmp_path):
    with Servers(tmp_path, THREADS.replace("32", "6"), app="flask", max_wait=120) as servers:
        exports = [servers.connect_to_each()[0] for _ in range(8)]
        for connection in exports:
            servers.send(connection, "/export", "default-acme")
        until(lambda: 4 == sum(map(has_response, exports)))

        [other] = servers.connect_to_each()
        servers.send(other, "/items", "default-acme", is_held=False)
        assert 200 == status_of(other)
        servers.end_requests()
        assert [200] * 4 + [429] * 4 == sorted(map(status_of, exports))


def test_requests_that_wait_in_set_customer_leave_half_of_the_threads(tmp_path):
    options = {"max_wait": 120, "tiers": {"free": {"max_concurrent": 1}}}
    with Servers(tmp_path, THREADS.replace("32", "6"), app="flask", **options) as servers:
        links = [servers.connect_to_each()[0] for _ in range(8)]
        for number, link in enumerate(links):
            servers.send(link, "/work", f"free-acme-{number}")
        until(lambda: 4 == sum(map(has_response, links)))

        [other] = servers.connect_to_each()
        servers.send(other, "/items", "free-globex", is_held=False)
        assert 200 == status_of(other)
        servers.end_requests()
        assert [200] * 4 + [429] * 4 == sorted(map(status_of, links))
