"""On real servers, a quota serves exactly its amount, with nothing set but the quota or a Redis."""

from __future__ import annotations

import http.client
import os
import random
import re
import signal
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import cycle
from pathlib import Path

import pytest

from testsupport.helpers import ROOT, until, unused_port
from testsupport.launcher import Launched
from testsupport.marks import extended_except

pytestmark = pytest.mark.slow

GUNICORN = "gunicorn tests.ledger.shop:app --bind 127.0.0.1:{port} --workers {workers}"
UVICORN = "uvicorn tests.ledger.shop:app --port {port} --workers {workers} --timeout-worker-healthcheck 60"
FAIR_WORKER = GUNICORN + " --threads 8 -k gunicorn_ezthrottle.FairWorker"
SERVERS = {
    "FastAPI on uvicorn": ("FastAPI", UVICORN),
    "Django on uvicorn": ("async Django", UVICORN),
    "Flask on uvicorn": ("Flask", UVICORN + " --interface wsgi"),
    "FastAPI on gunicorn": ("FastAPI", GUNICORN + " -k uvicorn_worker.UvicornWorker"),
    "Django on gunicorn": ("Django", GUNICORN),
    "Flask on gunicorn": ("Flask", GUNICORN + " --threads 32 --preload"),
    "Flask on gevent": ("Flask", GUNICORN + " -k gevent"),
    "Django on FairWorker": ("Django", FAIR_WORKER),
    "Flask on FairWorker": ("Flask", FAIR_WORKER),
}
# Only a quota may reject a request here.
CONFIG = """
[inbound]
{store}
shed_floods = false
tiers.default.quota = "{amount}/year"
routes = [{{ path = "/login", quota = "5/hour", quota_statuses = [401] }}]
"""


class Shop(ExitStack):
    """Servers in one folder. Each has a home of its own, as a container has."""

    def __init__(self, folder, store, amount=100):
        super().__init__()
        self.folder = folder
        self.ports = []
        if not (config := folder / "ezthrottle.toml").exists():
            config.write_text(CONFIG.format(store=store, amount=amount))

    def environment(self, home="home"):
        (self.folder / home).mkdir(exist_ok=True)
        path = os.pathsep.join([str(ROOT), *filter(None, sys.path)])
        own = {"PYTHONPATH": path, "XDG_STATE_HOME": str(self.folder / home), "TMPDIR": str(self.folder / home)}
        return {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")} | own

    def start(self, name, *, workers, home="home"):
        framework, command = SERVERS[name]
        port = unused_port()
        command = [sys.executable, "-m", *command.format(port=port, workers=workers).split()]
        server = self.enter_context(
            Launched(command, cwd=self.folder, env=self.environment(home) | {"SHOP": framework})
        )
        server.wait_for_port(port)
        self.ports.append(port)
        return server

    def post(self, port, path, key=None):
        """Return the status, the remainder and the worker."""
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            connection.request("POST", path, headers={"x-api-key": key} if key else {})
            response = connection.getresponse()
            left = re.search(r'"quota";r=(\d+)', response.headers.get("ratelimit", ""))
            return response.status, left and int(left[1]), response.read()

    def burst(self, count, path, key=None):
        ports = [port for port, _ in zip(cycle(self.ports), range(count))]
        with ThreadPoolExecutor(24) as pool:
            return list(pool.map(lambda port: self.post(port, path, key), ports))

    def wait_for_workers(self, count):
        workers = set()

        def have_all_answered():
            answers = self.burst(24, "/orders", f"guest-{random.random()}")
            workers.update(worker for status, _, worker in answers if status == 200)
            return len(workers) >= count

        until(have_all_answered)

    def report(self):
        command = [Path(sys.executable).with_name("ezthrottle"), "usage", "--csv"]
        done = subprocess.run(
            command, cwd=self.folder, env=self.environment(), capture_output=True, text=True, check=True
        )
        requests = Counter()
        for _, customer, _, count, *_ in (line.split(",") for line in done.stdout.splitlines()[1:]):
            requests[customer] += int(count)
        return requests


@pytest.fixture(params=["file", "Redis"])
def store(request):
    if request.param == "file":
        return ""
    server = request.getfixturevalue("store_server")
    return f'redis_url = "{server.url}"\nnamespace = "{server.fresh_namespace()}"\nsecret = "{"5e" * 16}"'


def assert_exact(shop):
    answers = shop.burst(200, "/orders", "acme")
    assert {200: 100, 429: 100} == Counter(status for status, _, _ in answers)
    assert list(range(100)) == sorted(left for status, left, _ in answers if status == 200)
    assert {0} == {left for status, left, _ in answers if status == 429}

    assert {401: 5, 429: 43} == Counter(status for status, _, _ in shop.burst(48, "/login"))
    assert 5 == (shop.folder / "checked").stat().st_size
    assert 100 == shop.report()["id:acme"]


@pytest.mark.parametrize("name", extended_except(SERVERS, "FastAPI on uvicorn", "Django on FairWorker"))
def test_four_workers_serve_exactly_a_quota_and_check_exactly_five_passwords(tmp_path, store, name):
    with Shop(tmp_path, store) as shop:
        shop.start(name, workers=4)
        shop.wait_for_workers(4)
        assert_exact(shop)


@pytest.mark.parametrize("store", ["Redis"], indirect=True)
def test_six_containers_do_so_too(tmp_path, store):
    with Shop(tmp_path, store) as shop:
        for number in range(6):
            shop.start("Flask on gunicorn", workers=1, home=f"container-{number}")
        shop.wait_for_workers(6)
        assert_exact(shop)


def test_control_containers_without_redis_each_serve_the_quota(tmp_path):
    with Shop(tmp_path, "") as shop:
        for number in range(2):
            shop.start("Flask on gunicorn", workers=1, home=f"container-{number}")
        assert {200} == {status for status, _, _ in shop.burst(200, "/orders", "acme")}


def test_a_count_outlasts_a_crash_and_the_loss_of_all_temporary_files(tmp_path):
    served = []
    for _ in range(2):
        with Shop(tmp_path, "") as shop:
            shop.start("Flask on gunicorn", workers=2)
            served.append([status for status, _, _ in shop.burst(60, "/orders", "acme")].count(200))
        for path in (tmp_path / "home").glob("ezthrottle-*"):
            path.unlink()
    assert [60, 40] == served


@pytest.mark.parametrize("kills", extended_except([8, 100], 8))
def test_killed_workers_lose_and_double_no_answered_request(tmp_path, store, kills):
    """Each customer has one request at a time, so its remainders show what each request has been charged."""
    amount = 10**6
    workers = {}  # as an ordered set
    has_ended = threading.Event()

    def send(key):
        answered = unanswered = used = 0
        while not has_ended.is_set() or unanswered:
            try:
                status, left, worker = shop.post(shop.ports[0], "/orders", key)
            except (OSError, http.client.HTTPException):
                unanswered += 1
                continue
            # A request without an answer may have been charged.
            assert (200, True) == (status, 1 <= amount - left - used <= 1 + unanswered)
            answered, unanswered, used = answered + 1, 0, amount - left
            with suppress(ValueError):
                workers[int(worker)] = None
        return answered, used

    with Shop(tmp_path, store, amount) as shop, ThreadPoolExecutor(8) as pool:
        shop.start("Flask on gunicorn", workers=4)
        senders = {f"id:{number}": pool.submit(send, str(number)) for number in range(8)}
        try:
            for number in range(kills):
                until(lambda number=number: len(workers) > number + 2)
                os.kill(list(workers)[number], signal.SIGKILL)
        finally:
            has_ended.set()
        counts = {customer: sender.result() for customer, sender in senders.items()}

        assert {customer: used for customer, (_, used) in counts.items()} == shop.report()
        assert all(answered > kills // 8 for answered, _ in counts.values())
