"""Neither a change of time zone nor a new worker gives a customer its quota again."""

import socket
import sqlite3
import sys
from contextlib import closing
from datetime import UTC, datetime, timedelta
from urllib.parse import quote

import httpx
import pytest
import redis
from werkzeug.test import Client

from ezthrottle_provider import Customer, Provider, WSGIFairQueue, set_customer
from testsupport.launcher import Launched

SECRET = "0123456789abcdef" * 4
APP = """
import os
from ezthrottle_provider import WSGIFairQueue, set_customer

def api(environ, start_response):
    set_customer(environ, "acme")
    start_response("200 OK", [("x-worker", str(os.getpid()))])
    return [b""]

app = WSGIFairQueue(api, **{options!r})
"""


def zones():
    """Return two time zones that have UTC's date."""
    return ("Etc/GMT-1", "Etc/GMT-2") if datetime.now(UTC).hour < 12 else ("Etc/GMT+1", "Etc/GMT+2")


def served(provider, zone, times):
    def app(environ, start_response):
        set_customer(environ, Customer("acme", timezone=zone))
        start_response("200 OK", [])
        return [b""]

    client = Client(WSGIFairQueue(app, provider=provider))
    return [client.get("/", buffered=True).status_code for _ in range(times)].count(200)


@pytest.fixture
def store(request, tmp_path):
    """The options that keep counts in the store that the test's parameter names."""
    if request.param == "redis":
        server = request.getfixturevalue("store_server")
        return {"redis_url": server.url, "namespace": server.fresh_namespace(), "secret": SECRET}
    return {"usage_db": str(tmp_path / "usage.db"), "secret": SECRET} if request.param == "usage_db" else {}


@pytest.mark.parametrize("period", ["day", "month"])
@pytest.mark.parametrize("store", ["memory", "usage_db", "redis"], indirect=True)
def test_a_customer_that_changes_its_time_zone_keeps_its_count(store, period):
    with closing(Provider(tiers={"default": {"quota": f"5/{period}"}}, **store)) as provider:
        first, second = zones()
        assert [2, 2, 1, 0] == [served(provider, zone, 2) for zone in (first, "", second, first)]


@pytest.mark.parametrize("store", ["usage_db", "redis"], indirect=True)
def test_a_restart_with_another_time_zone_keeps_the_counts(store):
    used = []
    for zone in (zones()[0], "", zones()[1]):
        options = {"timezone": zone} if zone else {}
        with closing(Provider(tiers={"default": {"quota": "5/day"}}, **options, **store)) as provider:
            used.append(provider.usage("acme")[0].used)
            served(provider, "", 1)
    assert [0, 1, 2] == used


def test_zoned_counter_in_the_usage_file_of_the_last_release_still_applies(tmp_path):
    zone, now = zones()[0], datetime.now(UTC)
    options = {"tiers": {"default": {"quota": "5/day"}}, "usage_db": str(tmp_path / "usage.db"), "secret": SECRET}
    with closing(Provider(**options)) as provider:
        served(provider, "", 1)  # creates the file
    label = f"1 day from {now:%Y-%m-%d} {quote(zone, safe='')}"
    with closing(sqlite3.connect(options["usage_db"])) as file, file:
        file.execute(
            "UPDATE ezthrottle_counts SET label = ?, ends = ?, used = 4", (label, (now + timedelta(1)).timestamp())
        )
    with closing(Provider(timezone=zone, **options)) as provider:
        assert 1 == served(provider, "", 5)


@pytest.mark.parametrize("store", ["redis"], indirect=True)
def test_zoned_counter_in_redis_from_the_last_release_still_applies(store):
    zone = zones()[0]
    label = f"1 day from {datetime.now(UTC):%Y-%m-%d} {quote(zone, safe='')}"
    with redis.Redis.from_url(store["redis_url"]) as client:
        client.set(f"ez:{{{store['namespace']}}}:quota:id:acme/{label}", 5_000, ex=3_600)
    with closing(Provider(timezone=zone, tiers={"default": {"quota": "5000/day"}}, **store)) as provider:
        assert 0 == provider.usage("acme")[0].left
        assert 0 == served(provider, "", 1)


@pytest.mark.extended
@pytest.mark.parametrize(("period", "flags"), [("hour", []), ("month", ["--preload"])], ids=["plain", "preload"])
@pytest.mark.parametrize("store", ["memory", "usage_db", "redis"], indirect=True)
def test_stored_counts_survive_worker_recycling(store, period, flags, tmp_path):
    options = {"tiers": {"default": {"quota": f"10/{period}"}}, **store}
    (tmp_path / "app.py").write_text(APP.format(options=options))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = f"gunicorn --chdir {tmp_path} --bind fd://{listener.fileno()} --max-requests 4".split()
        with (
            Launched([sys.executable, "-m", *command, *flags, "app:app"], pass_fds=[listener.fileno()], grace_s=30.0),
            httpx.Client(base_url=f"http://127.0.0.1:{listener.getsockname()[1]}", timeout=30) as client,
        ):
            responses = [client.get("/") for _ in range(20)]
    workers = [response.headers["x-worker"] for response in responses if response.status_code == 200]
    assert len(set(workers)) >= 3
    assert 10 == len(workers)
