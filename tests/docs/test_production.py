"""The setups of docs/deploy.md with real programs: four workers, Redis, nginx and Prometheus.

The configs and commands are the page's own, on free ports. Only Prometheus's minutes are shortened.
"""

import asyncio
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import httpx
import pytest
from click.testing import CliRunner

from ezthrottle_provider.cli import main
from testsupport.helpers import ROOT, nginx_user, until, unused_port
from testsupport.redis_servers import OwnServer

MINUTE_S = 5
MISSING = [name for name in ("nginx", "prometheus") if shutil.which(name) is None]
pytestmark = [pytest.mark.extended, pytest.mark.skipif(bool(MISSING), reason=f"not installed: {', '.join(MISSING)}")]

AUTH = """
from ezthrottle_provider import Customer

def customer(key):
    return None if key == "scanner" else Customer(key)
"""
APPS = {
    "uvicorn": """
import asyncio
from fastapi import FastAPI
from ezthrottle_provider import Provider
from ezthrottle_provider.metrics import MetricsApp
from starlette_ezthrottle import FairQueueMiddleware

app, provider = FastAPI(), Provider(max_concurrent=2, resolve="myapp.auth:customer")
app.add_middleware(FairQueueMiddleware, provider=provider)
app.add_route("/metrics", MetricsApp(provider))

@app.get("/busy/{ms}")
async def work(ms: int):
    await asyncio.sleep(ms / 1000)
""",
    "gunicorn": """
import time
from flask import Flask
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from ezthrottle_provider.metrics import MetricsApp
from flask_ezthrottle import FairQueue

app = Flask("shop")
queue = FairQueue(app, max_concurrent=2, resolve="myapp.auth:customer")
app.wsgi_app = DispatcherMiddleware(app.wsgi_app, {"/metrics": MetricsApp(queue.provider_of(app))})

@app.get("/busy/<int:ms>")
def work(ms):
    time.sleep(ms / 1000)
    return ""
""",
}


class Site(NamedTuple):
    url: str
    prometheus: str
    server: subprocess.Popen[bytes]

    def query(self, expression: str) -> Any:
        return httpx.get(f"{self.prometheus}/api/v1/query", params={"query": expression}).json()["data"]["result"]

    def value(self, expression: str) -> float:
        return sum(float(row["value"][1]) for row in self.query(expression))

    def critical_alerts(self) -> set[str]:
        """Return those that have ever fired."""
        rows = self.query('max_over_time(ALERTS{severity="critical",alertstate="firing"}[1h])')
        return {row["metric"]["alertname"] for row in rows}


def from_page(pattern: str, page: str = "deploy.md") -> str:
    [found] = re.findall(pattern, (ROOT / "docs" / page).read_text(), flags=re.DOTALL)
    return str(found)


@pytest.fixture(params=APPS)
def site(request: pytest.FixtureRequest, tmp_path: Path, own_server: OwnServer) -> Iterator[Site]:
    app, proxy, prometheus = (f"127.0.0.1:{unused_port()}" for _ in range(3))
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "EZTHROTTLE_SECRET": os.urandom(32).hex(),
        "EZTHROTTLE_CONFIG": "ezthrottle.toml",
        "REDIS_URL": own_server.url,
        "TMPDIR": str(tmp_path),
        "HOME": str(tmp_path),  # where gunicorn puts its control socket
        "UVICORN_PORT": app.partition(":")[2],
        "GUNICORN_CMD_ARGS": f"--bind {app}",
    }
    rules = CliRunner().invoke(main, ["metrics", "--alerts"]).output
    nginx = from_page("```nginx\n(.*?)```").replace("listen 80", f"listen {proxy}")
    folders = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    settings = f"{nginx_user(tmp_path)} daemon off; pid nginx.pid;"
    files = {
        "app.py": APPS[request.param],
        "myapp/auth.py": AUTH,
        "ezthrottle.toml": from_page("\n## gunicorn\n.*?```toml\n(.*?)```"),
        "nginx.conf": f"{settings} events {{}} http {{ access_log off; {folders} {nginx} }}",
        "prometheus.yml": from_page("```yaml\n(.*?)```", "operate.md").replace("15s", f"{MINUTE_S * 250}ms"),
        "ezthrottle.rules.yml": re.sub(r"\b(\d+)m\b", lambda found: f"{int(found[1]) * MINUTE_S}s", rules),
    }
    (tmp_path / "myapp").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text.replace("127.0.0.1:8000", app))
    with ExitStack() as stack:

        def start(command: str) -> subprocess.Popen[bytes]:
            process = stack.enter_context(subprocess.Popen(command.split(), cwd=tmp_path, env=environment))
            stack.callback(process.terminate)
            return process

        server = start(from_page(f"\n({request.param} app:app --workers [^\n]*)"))
        start(f"nginx -p {tmp_path} -e stderr -c nginx.conf")
        start(f"prometheus --config.file=prometheus.yml --storage.tsdb.path=data --web.listen-address={prometheus}")
        site = Site(f"http://{proxy}", f"http://{prometheus}", server)

        def is_scraped() -> bool:
            with suppress(httpx.TransportError, ValueError):
                return site.value("up") == 1
            return False

        until(is_scraped)
        yield site


async def flood(site: Site, answers: Counter[int], *, ms: int, minutes: float, flooders: int = 1) -> list[float]:
    """Flood with requests of ``ms`` beside three quiet customers and a scanner; return the quiet ones' latencies."""
    end = time.monotonic() + minutes * MINUTE_S
    quiet = list[float]()
    async with aiohttp.ClientSession(site.url, connector=aiohttp.TCPConnector(limit=0)) as session:

        async def call(key: str, ms: int, pause_s: float, latencies: list[float]) -> None:
            while (began := time.monotonic()) < end:
                async with session.get(f"/busy/{ms}", headers={"x-api-key": key}) as response:
                    answers[response.status] += 1
                latencies.append(time.monotonic() - began)
                await asyncio.sleep(pause_s if response.ok else 0.5)

        await asyncio.gather(
            *(call(key, 50, 0.2, quiet) for key in ("anna", "ben", "cleo")),
            *(call(f"flood-{number % flooders}", ms, 0.0, []) for number in range(60)),
            call("scanner", 0, 0.5, []),
        )
    return sorted(quiet)


async def test_counters_are_exact_and_only_a_flood_that_hurts_bystanders_pages(site: Site) -> None:
    answers: Counter[int] = Counter()
    assert 404 == await asyncio.to_thread(lambda: httpx.get(f"{site.url}/metrics").status_code)

    asyncio.get_running_loop().call_later(MINUTE_S, site.server.send_signal, signal.SIGHUP)  # replaces all workers
    quiet = await flood(site, answers, ms=100, minutes=5)
    assert quiet[len(quiet) * 9 // 10] < 1.0
    assert site.value("max_over_time(ezthrottle_inbound_waiting[1h])") > 32  # more than one worker has threads
    assert set() == site.critical_alerts()

    # One customer's long requests would be contained. No room is kept from customers that hold one slot each.
    quiet = await flood(site, answers, ms=5_000, minutes=3.5, flooders=12)
    assert quiet[-1] > 2.0
    assert "EzthrottleRequestsWaitLong" in site.critical_alerts()

    await asyncio.sleep(2 + MINUTE_S / 2)
    outcomes = ("served", "refused")
    served, refused = (site.value(f'ezthrottle_inbound_requests_total{{outcome="{one}"}}') for one in outcomes)
    assert (answers[200], answers[429] + answers[503]) == pytest.approx((served, refused), rel=0.01)
    counters = site.query('{__name__=~"ezthrottle_.*_(total|count|sum|bucket)"}[1h]')
    histories = [[float(value) for _, value in row["values"]] for row in counters]
    assert histories
    assert [sorted(history) for history in histories] == histories
