"""The login example on four workers: both of its quotas are exact with Redis, also against concurrent guesses."""

import contextlib
import http.client
import os
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from itertools import count
from typing import NamedTuple
from urllib.parse import urlencode

import pytest
import redis
from click.testing import CliRunner

from ezthrottle_provider.cli import main
from testsupport.helpers import ROOT, unused_port
from testsupport.launcher import Launched
from testsupport.marks import extended_except

EXAMPLE = ROOT / "examples" / "login"
WORKERS = 4
AT_ONCE = 32
ADA = "ada@example.com"

GUNICORN = f"gunicorn --bind 127.0.0.1:{{port}} --workers {WORKERS}"
FAIR_WORKER = f"{GUNICORN} -k gunicorn_ezthrottle.FairWorker --threads 2 served:wsgi"
SERVERS = {
    "FastAPI": ("fastapi_login", f"uvicorn --port {{port}} --workers {WORKERS} --no-access-log served:asgi"),
    "Flask": ("flask_login", FAIR_WORKER),
    "Django": ("django_login", FAIR_WORKER),
    "Flask on sync workers": ("flask_login", f"{GUNICORN} --preload served:wsgi"),
}
# The example as it is, with a header that says which worker has answered.
SERVED = """
import os
from {module} import app

def wsgi(environ, start_response):
    return app(environ, lambda status, headers: start_response(status, [*headers, ("worker", str(os.getpid()))]))

async def asgi(scope, receive, send):
    async def send_with_worker(message):
        if message["type"] == "http.response.start":
            message = {{**message, "headers": [*message["headers"], (b"worker", b"%d" % os.getpid())]}}
        await send(message)

    await app(scope, receive, send_with_worker)
"""

pytestmark = pytest.mark.skipif(not EXAMPLE.is_dir(), reason="the examples are in the checkout, not in the wheel")
addresses = (str(ip_address("198.18.0.1") + number) for number in count())


class Answer(NamedTuple):
    status: int
    worker: str
    retry_after_s: int


class Site:
    def __init__(self, server, port):
        self.server = server
        self.port = port

    def log_in(self, email, address, password="guess"):
        headers = {"content-type": "application/x-www-form-urlencoded", "x-forwarded-for": address}
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=30)) as connection:
            connection.request("POST", "/login", urlencode({"email": email, "password": password}), headers)
            response = connection.getresponse()
            response.read()
        return Answer(response.status, response.headers["worker"], int(response.headers.get("retry-after", 0)))

    def guess(self, next_guess):
        """Send waves of concurrent guesses, until each worker has answered some."""
        answers = []

        def send_wave():
            guesses = [next_guess() for _ in range(AT_ONCE)]
            with ThreadPoolExecutor(AT_ONCE) as threads:
                answers.extend(threads.map(lambda guess: self.log_in(*guess), guesses))
            return len(answers) > AT_ONCE and len({answer.worker for answer in answers}) == WORKERS

        self.server.wait_until(send_wave)
        return answers

    def guess_at_ada(self):
        return self.guess(lambda: (ADA, next(addresses)))


@pytest.fixture
def serve(tmp_path):
    @contextlib.contextmanager
    def serve(name, **settings):
        module, command = SERVERS[name]
        (tmp_path / "served.py").write_text(SERVED.format(module=module))
        settings = {"trusted_proxies": "127.0.0.1", "state_dir": str(tmp_path), **settings}
        environment = {**os.environ, **{f"EZTHROTTLE_{key.upper()}": value for key, value in settings.items()}}
        environment["PYTHONPATH"] = os.pathsep.join([str(tmp_path), str(EXAMPLE), os.environ.get("PYTHONPATH", "")])

        port = unused_port()
        arguments = [sys.executable, "-m", *command.format(port=port).split()]
        with Launched(arguments, cwd=tmp_path, env=environment, grace_s=10.0) as server:
            server.wait_for_port(port)
            site = Site(server, port)
            # All workers must be up, so that they race for the same ten guesses.
            site.guess(lambda: (f"{(address := next(addresses))}@example.com", address))
            yield site
        assert "Traceback" not in server.output, server.output
        assert "@example.com" not in server.output

    return serve


def statuses(answers):
    return Counter(answer.status for answer in answers)


def shared_by(server):
    # A short timeout would make the result depend on how busy the machine is.
    url = f"{server.url}?socket_timeout=1"
    return {"redis_url": url, "secret": "5f2b8c1d9e7a4b6c8d0e2f4a6b8c0d1e", "namespace": server.fresh_namespace()}


@pytest.mark.parametrize("name", extended_except(SERVERS, "FastAPI", "Flask", "Django"))
def test_both_quotas_are_exact_on_four_workers_with_redis(serve, store_server, name):
    with serve(name, **shared_by(store_server)) as site:
        at_ada = site.guess_at_ada()
        from_one_address = site.guess(lambda: (f"{next(addresses)}@example.com", "203.0.113.9"))
        bob = site.log_in("bob@example.com", next(addresses), "demo-password-of-bob")
        ada = site.log_in(" Ada@Example.com", next(addresses), "demo-password-of-ada")

    assert {401: 10, 429: len(at_ada) - 10} == statuses(at_ada)
    assert all(3500 < answer.retry_after_s <= 3600 for answer in at_ada if answer.status == 429)
    assert {401: 5, 429: len(from_one_address) - 5} == statuses(from_one_address)
    assert (200, 429) == (bob.status, ada.status)
    with redis.Redis.from_url(store_server.url) as client:
        assert [] == client.keys("*example.com*")


@pytest.mark.extended
def test_off_and_on_reach_the_quota_of_a_key_under_fair_worker(serve, store_server):
    settings = shared_by(store_server)

    def switch(word, expected):
        command = [word, "--redis-url", settings["redis_url"], "--namespace", settings["namespace"]]
        site.server.wait_until(lambda: 0 == CliRunner().invoke(main, command).exit_code)
        site.server.wait_until(lambda: {expected} == statuses(site.guess_at_ada()).keys())

    with serve("Flask", **settings) as site:
        switch("off", 401)
        switch("on", 429)


@pytest.mark.parametrize("name", extended_except(SERVERS, "Flask"))
def test_with_nothing_set_the_workers_count_a_key_together(serve, name):
    with serve(name) as site:
        assert 10 == statuses(site.guess_at_ada())[401]


@pytest.mark.parametrize("name", extended_except(SERVERS, "Flask on sync workers"))
def test_usage_db_makes_the_quota_of_a_key_exact_on_one_machine_and_across_a_restart(serve, name, tmp_path):
    for expected in (10, 0):
        with serve(name, usage_db=str(tmp_path / "usage.db")) as site:
            assert expected == statuses(site.guess_at_ada())[401]
