"""examples/fleet on real servers, with PostgreSQL and Redis. Only the last test measures time."""

import asyncio
import importlib
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import asyncpg
import httpx
import psutil
import pytest

from testsupport.helpers import ROOT, until
from testsupport.launcher import Launched
from testsupport.postgres import MISSING, find_programs

from .fleet_files import COMMAND, COMPOSE, CONTAINER, FOLDER, instructions

pytestmark = pytest.mark.skipif(find_programs() is None, reason=MISSING)

RUN = [sys.executable, FOLDER / "run.py"]
POOL_SIZE = 15
PATIENCE_S = 60
BLOCKED = "SELECT count(*) FROM pg_locks WHERE NOT granted"


@pytest.fixture(scope="module")
def run():
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(FOLDER)
        yield importlib.import_module("run")
    for name in ("run", "flood", "tokens"):
        del sys.modules[name]


@pytest.fixture(scope="module")
def variables(run):
    with run.backends() as variables:
        yield variables


@pytest.fixture(scope="module")
def urls(run, variables):
    with run.server(variables) as first, run.server(variables) as second:
        yield first, second


@pytest.fixture(scope="module")
def bearer(run, variables):
    def headers_of(customer, plan="free", **options):
        token = run.flood.tokens.issue(customer, plan, **{"secret": variables["JWT_SECRET"], **options})
        return {"Authorization": f"Bearer {token}"}

    return headers_of


def get(url, headers=None):
    return httpx.get(url, headers=headers, timeout=PATIENCE_S, trust_env=False)


def test_a_customer_sees_its_own_orders(urls, bearer):
    assert 20 == len(get(f"{urls[0]}/orders", bearer("ada")).json())
    assert [] == get(f"{urls[0]}/orders", bearer("new")).json()
    assert 100 == sum(row["orders"] for row in get(f"{urls[1]}/report", bearer("ada")).json())


def test_an_expired_or_foreign_token_gets_a_401(urls, bearer):
    invalid = [bearer("ada", valid_s=-1), bearer("ada", secret=64 * "b"), {"Authorization": "Bearer nonsense"}]
    assert [401] * 3 == [get(f"{urls[0]}/orders", headers).status_code for headers in invalid]


def test_a_pause_reaches_all_servers_and_all_tokens_of_one_customer(urls, variables, bearer):
    command = [Path(sys.executable).with_name("ezthrottle"), "pause", "bob"]

    # If Redis stalls, the command fails and can be repeated.
    until(lambda: 0 == subprocess.run(command, cwd=FOLDER, env=os.environ | variables, check=False).returncode)

    for url in urls:
        for headers in (bearer("bob"), bearer("bob", valid_s=7200)):
            until(lambda url=url, headers=headers: 429 == get(f"{url}/orders", headers).status_code)
        assert 200 == get(f"{url}/orders", bearer("cleo")).status_code


@asynccontextmanager
async def reports_behind_a_lock(url, variables, bearer, *, connections):
    """Yield a client of the quiet customer dan, once another one's reports hold so many connections."""
    async with httpx.AsyncClient(base_url=url, headers=bearer("dan"), timeout=PATIENCE_S, trust_env=False) as client:
        await client.get("/orders")
        database = await asyncpg.connect(variables["DATABASE_URL"].replace("+asyncpg", ""))

        # Only the reports read this table.
        await database.execute("BEGIN; LOCK products")
        eve = bearer("eve")
        reports = asyncio.gather(*(client.get("/report", headers=eve) for _ in range(POOL_SIZE + 5)))
        try:
            async with asyncio.timeout(PATIENCE_S):
                while await database.fetchval(BLOCKED) < connections:  # noqa: ASYNC110 - PostgreSQL sends no event
                    await asyncio.sleep(0.01)
            yield client
        finally:
            await database.close()
            await reports


async def test_reports_behind_a_lock_leave_a_connection_for_another_customer(urls, variables, bearer):
    async with reports_behind_a_lock(urls[0], variables, bearer, connections=POOL_SIZE // 2) as dan:
        # This is shorter than the timeout of the reports' statements.
        assert [200] * 20 == [(await dan.get("/orders", timeout=20)).status_code for _ in range(20)]


async def test_control_without_the_middleware_they_take_all_connections(run, variables, bearer):
    with run.server(variables | {"EZTHROTTLE_ENABLED": "false"}) as url:
        async with reports_behind_a_lock(url, variables, bearer, connections=POOL_SIZE) as dan:
            with pytest.raises(httpx.ReadTimeout):
                await dan.get("/orders", timeout=1)


@pytest.mark.parametrize(
    "names",
    [list(COMPOSE["services"]["api"]["environment"]), [variable["name"] for variable in CONTAINER["env"]]],
    ids=["compose", "kubernetes"],
)
def test_the_images_files_and_command_serve_with_these_variables(names, variables, free_port, tmp_path):
    for source in instructions("COPY")[-1].split()[:-1]:
        shutil.copy(ROOT / source, tmp_path)
    environment = {
        "PATH": str(Path(sys.executable).parent),
        "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
        **dict(line.split("=") for line in instructions("ENV")),
        **{name: variables[name] for name in names},
    }
    url = f"http://127.0.0.1:{free_port}"

    def in_container(*command):
        return subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)

    with Launched([*COMMAND, "--host", "127.0.0.1", "--port", free_port], cwd=tmp_path, env=environment) as server:
        server.wait_for_port(free_port)
        _, *health_check = COMPOSE["services"]["api"]["healthcheck"]["test"]
        in_container(*(word.replace("http://127.0.0.1:8000", url) for word in health_check))
        probed = get(url + CONTAINER["readinessProbe"]["httpGet"]["path"])
        assert (200, False) == (probed.status_code, "x-ezthrottle-rps" in probed.headers)

        token = in_container("python", "tokens.py", "ada", "free").strip()
        response = get(f"{url}/orders", {"Authorization": f"Bearer {token}"})
        assert 200 == response.status_code
        assert "q=10000" in response.headers["ratelimit-policy"]

        server.terminate()
        server.wait(PATIENCE_S)
    assert "Application shutdown complete" in server.output
    assert "Traceback" not in server.output, server.output


@pytest.fixture
def open_folder():
    """Unlike ``tmp_path``, the user that PostgreSQL runs as can enter it."""
    with TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        yield os.path.realpath(folder)


def is_alive(process):
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def figures_in(output):
    return {name: cells for name, *cells in (re.split(r"\s{2,}", line) for line in output.splitlines()) if cells}


def test_a_short_run_prints_both_columns():
    with Launched([*RUN, "--servers", 1, "--calm-s", 1, "--flood-s", 1], grace_s=PATIENCE_S) as running:
        assert 0 == running.wait(), running.output
    failures = figures_in(running.output)["quiet customers: failed, or over 10 s"]
    assert ["of 40", "of 40"] == [cell.partition(" ")[2] for cell in failures]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)
def test_a_signal_stops_all_that_the_run_has_started(number, open_folder):
    def links_of_servers():
        children = psutil.Process(running.pid).children(recursive=True)
        with suppress(psutil.Error):
            return [link for child in children if "uvicorn" in child.cmdline() for link in child.net_connections()]
        return []

    command = [*RUN, "--servers", 1, "--calm-s", 2 * PATIENCE_S]
    with Launched(command, env=os.environ | {"TMPDIR": open_folder}, grace_s=PATIENCE_S) as running:
        running.wait_until(links_of_servers)
        # PostgreSQL is a daemon, and so no child.
        [pid_file] = Path(open_folder).glob("*/data/postmaster.pid")
        pid, _, _, port, *_ = pid_file.read_text().splitlines()
        postgres = psutil.Process(int(pid))
        # The traffic has begun once a server has connected to it.
        running.wait_until(lambda: any(link.raddr == ("127.0.0.1", int(port)) for link in links_of_servers()))
        started = [postgres, *psutil.Process(running.pid).children(recursive=True)]

        os.killpg(running.pid, number)
        assert 1 == running.wait(PATIENCE_S)
        until(lambda: not any(map(is_alive, started)))

    assert running.output.endswith("\nStopped.\n"), running.output
    assert [] == list(Path(open_folder).iterdir())


def test_without_postgresql_the_run_says_what_to_install(run, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["run.py"])
    monkeypatch.setattr(shutil, "which", lambda name: None)
    monkeypatch.setattr(Path, "glob", lambda self, pattern: ())
    with pytest.raises(SystemExit, match="apt-get install postgresql"):
        run.main()


@pytest.mark.timed
def test_the_flood_slows_the_quiet_customers_only_without_the_middleware():
    with Launched(RUN, grace_s=PATIENCE_S) as running:
        assert 0 == running.wait(), running.output
    figures = figures_in(running.output)
    without_ms, with_ms = (
        float(re.sub(r",| ms", "", cell).replace("failed", "inf"))
        for cell in figures["quiet customers, in the flood: p95"]
    )
    assert with_ms < 500 < without_ms, running.output
    assert "0 of 600" == figures["quiet customers: failed, or over 10 s"][1], running.output
