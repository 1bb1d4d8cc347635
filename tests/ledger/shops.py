"""Runs ``shop_site.py`` on real servers, and sends it requests."""

import http.client
import os
import random
import re
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import cycle
from pathlib import Path

from testsupport.helpers import ROOT, until, unused_port
from testsupport.launcher import Launched

SITE = "tests.ledger.shop_site"
GUNICORN = "gunicorn tests.ledger.shop_site:app --bind 127.0.0.1:{port} --workers {workers}"
UVICORN = "uvicorn tests.ledger.shop_site:app --port {port} --workers {workers} --timeout-worker-healthcheck 60"
FAIR_WORKER = GUNICORN + " --threads 8 -k gunicorn_ezthrottle.FairWorker"
SERVERS = {
    "FastAPI on uvicorn": ("FastAPI", UVICORN),
    "Django on uvicorn": ("async Django", UVICORN),
    "Flask on uvicorn": ("Flask", UVICORN + " --interface wsgi"),
    "FastAPI on gunicorn": ("FastAPI", GUNICORN + " -k uvicorn_worker.UvicornWorker"),
    "Django on gunicorn": ("Django", GUNICORN),
    "Flask on gunicorn": ("Flask", GUNICORN + " --threads 32 --preload"),
    "Flask on gevent": ("Flask", GUNICORN + " -k gevent"),
    "Flask on hypercorn": ("Flask", "hypercorn tests.ledger.shop_site:app --bind 127.0.0.1:{port} --workers {workers}"),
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

    def start(self, name, *, workers, home="home", module=SITE):
        framework, command = SERVERS[name]
        command = command.replace(SITE, module)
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
