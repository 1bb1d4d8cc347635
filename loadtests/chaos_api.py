"""The server's API against its own description: requests that fit it, and requests that do not, by the thousand.

``schemathesis`` makes them up. Nothing may fail that the document allows, nothing pass that it does not, and no answer
be one that it does not name. No job leads anywhere: the server may call no host.

    python -m loadtests.chaos_api [--examples 200]
"""

from __future__ import annotations

import re
import secrets
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from loadtests.harness.reports import Report
from loadtests.harness.runner import run

__all__ = ["FULL", "Plan", "measure"]

CONFIG = """
[outbound]
allow_hosts = ["nowhere.invalid"]
webhook_secret = "only for this run, and sent nowhere"
"""
# That a key was used for another request is no matter of its shape: the tool cannot know that 422 is right.
CHECKS = """
hooks = "hooks.py"

[checks.positive_data_acceptance]
expected-statuses = ["2xx", "401", "403", "404", "422", "429", "502", "503"]

[checks.not_a_server_error]
expected-statuses = ["2xx", "3xx", "4xx", "502"]  # 502: the call of /proxy has failed
"""
HOOKS = """
import schemathesis

@schemathesis.hook
def filter_case(context, case):
    body = case.body if isinstance(case.body, dict) else {}
    if case.path == "/proxy" and body.get("order_key"):
        return False  # behind a job that has stopped its order, the events never end
    receivers = body["receivers"] if isinstance(body.get("receivers"), list) else []
    urls = [str(one.get("url") if isinstance(one, dict) else one) for one in receivers]
    return len(urls) == len(set(urls))  # JSON Schema cannot say that a receiver is named once
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many examples for each operation and kind of request."""

    examples: int


FULL = Plan(examples=200)


def measure(plan: Plan) -> Report:
    """Start a server, and let schemathesis try it."""
    report = Report("The API against its description")
    key = secrets.token_urlsafe(24)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "ezthrottle.toml").write_text(CONFIG, encoding="utf-8")
        Path(folder, "schemathesis.toml").write_text(CHECKS, encoding="utf-8")
        Path(folder, "hooks.py").write_text(HOOKS, encoding="utf-8")
        serve = [sys.executable, "-c", "from ezthrottle_provider.cli import main; main()", "serve", "--port", "0"]
        server = subprocess.Popen(
            serve,
            cwd=folder,
            env={"EZTHROTTLE_API_KEY": key},
            stderr=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            text=True,
        )
        try:
            url = _address(server)
            tool = [str(Path(sys.executable).with_name("schemathesis")), "run", f"{url}/openapi.json"]
            limits = ["--max-examples", str(plan.examples), "--exclude-path-regex", "stream", "--no-color"]
            done = subprocess.run(
                [*tool, *limits, "-H", f"Authorization: Bearer {key}"],
                cwd=folder,
                capture_output=True,
                text=True,
                check=False,
            )
        finally:
            server.terminate()
            server.communicate()
    print(*(line[:500] for line in done.stdout.splitlines()), sep="\n")
    made = re.search(r"(\d+) generated", done.stdout)
    report.figure("requests_made_up", int(made[1]) if made else 0)
    report.exactly("exit code of schemathesis", done.returncode, 0)
    return report


def _address(server: subprocess.Popen[str]) -> str:
    assert server.stderr is not None
    for line in server.stderr:
        found = re.search(r"http://127\.0\.0\.1:\d+", line)
        if found:
            return found[0]
    raise RuntimeError("the server did not start")


if __name__ == "__main__":
    run(measure, FULL)
