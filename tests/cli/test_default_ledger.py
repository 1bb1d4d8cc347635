"""The commands find the usage of an app that has set nothing but a quota, whether it runs or not."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from testsupport.launcher import Launched

pytestmark = pytest.mark.slow

APP = """
import uvicorn
from ezthrottle_provider import ASGIFairQueue, Customer

async def hello(scope, receive, send):
    await send({{"type": "http.response.start", "status": 200, "headers": []}})
    await send({{"type": "http.response.body"}})

async def resolve(key):
    return Customer(key)

uvicorn.run(ASGIFairQueue(hello, resolve=resolve, {options}), port=0, lifespan="off")
"""
ADDRESS = re.compile(r"running on (http://\S+)")


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
@pytest.mark.parametrize("has_config", [True, False], ids=["config", "code"])
def test_usage_credit_and_forget(tmp_path: Path, state_dir: Path, has_config: bool, is_running: bool) -> None:
    folder = tmp_path / "shop"
    folder.mkdir()
    options = 'config="ezthrottle.toml"' if has_config else 'tiers={"default": {"quota": "3/year"}}'
    (folder / "app.py").write_text(APP.format(options=options))
    if has_config:
        (folder / "ezthrottle.toml").write_text('[inbound.tiers.default]\nquota = "3/year"\n')
    # A server that a test has started would get a file of that test.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment["XDG_STATE_HOME"] = str(tmp_path / "lasting")
    servers: list[Launched] = []

    def statuses(customer: str, number: int) -> list[int]:
        if not servers:
            servers.append(Launched([sys.executable, "app.py"], cwd=folder, env=environment))
            servers[0].wait_until(lambda: ADDRESS.search(servers[0].output))
        url = ADDRESS.findall(servers[0].output)[0]
        return [httpx.get(url, headers={"x-api-key": customer}, verify=False).status_code for _ in range(number)]

    def run(*arguments: str) -> str:
        if servers and not is_running:
            servers.pop().close()
        command = [sys.executable, "-c", "from ezthrottle_provider.cli import main; main()", *arguments]
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
        assert 0 == done.returncode, done.stdout + done.stderr
        return done.stdout

    def billed() -> dict[str, int]:
        return {row["customer"]: row["requests"] for row in json.loads(run("usage", "--json"))}

    try:
        assert [200, 200, 200, 429, 200] == statuses("acme", 4) + statuses("globex", 1)
        assert {"id:acme": 3, "id:globex": 1} == billed()

        run("usage", "credit", "acme", "2")
        assert [200, 200, 429] == statuses("acme", 3)

        run("forget", "acme")
        assert {"id:globex": 1} == billed()
        stored = b"".join(path.read_bytes() for path in (tmp_path / "lasting").rglob("*") if path.is_file())
        assert (False, True) == (b"id:acme" in stored, b"id:globex" in stored)
        assert [200, 200, 200, 429] == statuses("acme", 4)
    finally:
        for server in servers:
            server.close()
