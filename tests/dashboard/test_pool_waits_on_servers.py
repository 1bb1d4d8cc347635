"""On each kind of server, the dashboard, the commands and the alert's metric see a wait at one of the app's pools."""

import json
import os
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
from click.testing import CliRunner

from ezthrottle_provider.cli import main
from testsupport.dashboard.serving import LOGGED_IN
from testsupport.helpers import ROOT, unused_port
from testsupport.launcher import Launched
from testsupport.redis_servers import redis_server

pytestmark = pytest.mark.slow

SITE = "tests.dashboard.pooled_site"
GUNICORN = f"gunicorn {SITE}:flask() --bind 127.0.0.1:{{port}} --threads 16 --no-control-socket"
FAIR_WORKER = f"{GUNICORN} -k gunicorn_ezthrottle.FairWorker"
UVICORN = f"uvicorn {SITE}:fastapi --factory --port {{port}} --no-access-log"


def dashboard_of(client: httpx.Client) -> str:
    return client.get("/-/queue/", headers=LOGGED_IN).text


def totals_of(client: httpx.Client) -> tuple[int, ...]:
    """Return the dashboard's waiting and running requests."""
    body = dashboard_of(client)
    return tuple(map(int, re.findall(r"<dt>(?:waiting|running)</dt><dd>(\d+)", body)))


def listed_customers(client: httpx.Client) -> set[str]:
    body = dashboard_of(client)
    table = body.partition("<h2>Customers</h2>")[2].partition("</table>")[0]
    return set(re.findall(r">([\w-]+)</a>", table))


def alert_metric_s(client: httpx.Client) -> float:
    [value] = re.findall(r"^ezthrottle_inbound_within_share_wait_seconds (\S+)", client.get("/metrics").text, re.M)
    return float(value)


def do_commands_show(redis_url: str, waiting: int, running: int) -> bool:
    options = ["--redis-url", redis_url, "--namespace", "shop"]
    top = CliRunner().invoke(main, ["top", "--once", *options]).output
    if not re.search(rf"^{running} (running|of \d+ slots in use), {waiting} waiting", top, re.M):
        return False

    # The released keys keep their meaning.
    status = CliRunner().invoke(main, ["status", "--json", *options])
    processes = json.loads(status.stdout)["processes"] if status.exit_code == 0 else []
    totals = [sum(row[key] for row in processes) for key in ("in_flight", "waiting", "waiting_at_pools")]
    return [running + waiting, 0, waiting] == totals


@pytest.mark.parametrize(
    ("command", "workers", "has_redis"),
    [(UVICORN, 1, True), (GUNICORN, 2, False), (FAIR_WORKER, 2, False), (FAIR_WORKER, 1, True)],
    ids=["ASGI with Redis", "threads in two workers", "two FairWorkers", "FairWorker with Redis"],
)
def test_customers_at_a_full_pool_are_shown_as_waiting_and_raise_the_metric_of_the_alert(
    command: str, workers: int, has_redis: bool, tmp_path: Path
) -> None:
    port = unused_port()
    words = [sys.executable, "-m", *command.format(port=port).split(), "--workers", workers]
    paths = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    env = {**os.environ, "PYTHONPATH": paths, "EZTHROTTLE_STATE_DIR": str(tmp_path), "EZTHROTTLE_NAMESPACE": "shop"}
    customers = [f"customer-{number}" for number in range(6)]

    with ExitStack() as stack:
        if has_redis:
            env["EZTHROTTLE_REDIS_URL"] = stack.enter_context(redis_server()).url
            env["EZTHROTTLE_SECRET"] = "a secret that only tests have"
        server = stack.enter_context(Launched(words, cwd=tmp_path, env=env))
        client = stack.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=120))
        threads = stack.enter_context(ThreadPoolExecutor(len(customers)))
        stack.callback((tmp_path / "released").touch)
        server.wait_for_port(port)
        for name in customers:
            threads.submit(client.get, "/hold", headers={"x-api-key": name})

        # Each worker has two connections, and may get any number of the requests.
        expected = {(len(customers) - running, running) for running in range(2, 2 * workers + 1)}
        server.wait_until(lambda: totals_of(client) in expected)
        server.wait_until(lambda: alert_metric_s(client) > 1.0)

        server.wait_until(lambda: "nothing is free in SQLAlchemy pool" in dashboard_of(client))
        # The app may name a customer after its worker's latest sample.
        server.wait_until(lambda: set(customers) <= listed_customers(client))
        if has_redis:
            [totals] = expected
            server.wait_until(lambda: do_commands_show(env["EZTHROTTLE_REDIS_URL"], *totals))
        assert "Traceback" not in server.output
