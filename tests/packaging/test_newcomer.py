"""A newcomer follows the README from a clone to a fair queue.

The commands and the code are taken from the README itself. Only where a package comes from is different here: the wheel
that was just built, with what it asks for linked from the environment of this run.
"""

import http.client
import re
import socket
import subprocess
import time
from pathlib import Path

import pytest

from tests.packaging.environments import make_environment
from testsupport.helpers import ROOT

README = (ROOT / "README.md").read_text(encoding="utf-8")
QUICK_START = README.partition("## Quick start")[2].partition("\n## ")[0]


def block(language: str) -> str:
    """The first code block of the quick start in a language."""
    found = re.search(rf"```{language}\n(.*?)```", QUICK_START, flags=re.DOTALL)
    assert found is not None
    return found[1]


@pytest.mark.extended
@pytest.mark.slow
def test_the_readmes_commands_lead_from_a_clone_to_a_fair_queue(tmp_path: Path, wheel: Path) -> None:
    assert "python3 -m venv venv\nsource venv/bin/activate\npip install ../ezthrottle-provider\n" in README
    install, serve = block("bash").splitlines()
    assert "pip install fastapi uvicorn sqlalchemy httpx" == install
    make_environment(tmp_path / "venv", wheel, extras=frozenset({"demo"}), also="fastapi sqlalchemy")
    (tmp_path / "app.py").write_text(block("python"), encoding="utf-8")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    command = [tmp_path / "venv" / "bin" / "python", "-m", serve.split()[0]]
    server = subprocess.Popen(
        [*command, *serve.split()[1:], "--port", str(port)],
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    try:
        status, headers, body = ask(port, {"x-api-key": "key-of-anna"})
        assert 200 == status
        assert float(headers["x-ezthrottle-rps"]) > 0
        assert "4" == headers["x-ezthrottle-max-concurrent"]  # the initial window: nothing is measured yet
        assert block("text").startswith(body)
        assert 401 == ask(port, {"x-api-key": "made-up"})[0]
    finally:
        server.terminate()
        server.communicate(timeout=10)


def ask(port: int, headers: dict[str, str]) -> tuple[int, http.client.HTTPMessage, str]:
    """Ask the app as soon as the server answers."""
    give_up = time.monotonic() + 60
    while True:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
        try:
            connection.request("GET", "/items", headers=headers)
            response = connection.getresponse()
            return response.status, response.headers, response.read().decode()
        except ConnectionRefusedError:
            if time.monotonic() > give_up:
                raise
            time.sleep(0.05)
        finally:
            connection.close()
