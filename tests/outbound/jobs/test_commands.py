"""``ezthrottle jobs`` and ``ezthrottle worker``, run as a user would."""

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from aiohttp import web
from click.testing import CliRunner

from ezthrottle_provider.cli import main
from ezthrottle_provider.outbound.client import EZThrottle
from testsupport.outbound.fake_api import API

Run = Callable[..., subprocess.CompletedProcess[str]]
PROGRAM = "from ezthrottle_provider.cli import main; main(prog_name='ezthrottle')"


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Runs ``ezthrottle`` in a folder with a config. ``in_subprocess`` takes longer."""
    config = '[outbound]\nstore = "sqlite:///jobs.db"\nallow_private = true\nrps = 1000\n'
    (tmp_path / "ezthrottle.toml").write_text(config)

    monkeypatch.chdir(tmp_path)

    def run(*arguments: str, stdin: str = "", in_subprocess: bool = False) -> subprocess.CompletedProcess[str]:
        if not in_subprocess:
            done = CliRunner().invoke(main, arguments, input=stdin, prog_name="ezthrottle")
            return subprocess.CompletedProcess(arguments, done.exit_code, done.stdout, done.stderr)
        command = [sys.executable, "-c", PROGRAM, *arguments]
        return subprocess.run(command, cwd=tmp_path, input=stdin, capture_output=True, text=True, timeout=60)

    return run


@pytest.mark.slow
def test_jobs_from_a_file_are_submitted_run_and_listed(run: Run, destination: API) -> None:
    destination.responses.append(web.Response(status=500))
    urls = [f"{destination.url}/{number}?key=secret" for number in range(3)]
    lines = [json.dumps({"url": url, "method": "POST", "userId": "anna"}) for url in urls]
    accepted = run("jobs", "submit", "--file", "-", stdin="\n".join(lines))
    assert "3 jobs to do in jobs.db, but no engine is running" in run("status").stdout
    assert (accepted.returncode, accepted.stdout) == (0, "3 jobs accepted; `ezthrottle worker` runs them\n")
    assert run("jobs", "list", "--status", "queued").stdout.count("queued") == 3
    worker = run("worker", "--drain", in_subprocess=True)
    assert "3 jobs to do" in worker.stdout
    assert worker.stdout.endswith("no jobs left\n")
    listed = [json.loads(line) for line in run("jobs", "list", "--json").stdout.splitlines()]
    assert sorted(job["status"] for job in listed) == ["completed", "completed", "failed"]
    [dead] = [job["job_id"] for job in listed if job["status"] == "failed"]
    shown = run("jobs", "show", dead).stdout
    assert "outcome_unknown" in shown
    assert "anna" in shown
    assert "secret" not in shown + run("jobs", "dead").stdout
    used = run("jobs", "usage", "--csv").stdout.splitlines()
    assert used[0] == "month,user,destination,jobs,calls,failed"
    assert used[1].endswith(f",anna,{destination.url},3,3,1")
    assert "total" in run("jobs", "usage").stdout
    assert "no engine is running, and there are no jobs to do" in run("status").stdout
    assert "must be a month such as 2026-12" in run("jobs", "usage", "--month", "12").stderr
    assert run("jobs", "retry", dead).stdout == "1 job queued again\n"
    assert run("jobs", "cancel", dead).stdout == "1 job cancelled\n"


@pytest.mark.slow
def test_job_commands_explain_errors_and_work_beside_an_engine(run: Run, destination: API, tmp_path: Path) -> None:
    for command in (("list",), ("cancel", "0" * 32), ("retry", "0" * 32), ("release",)):
        assert "no job was submitted yet" in run("jobs", *command).stderr, "and none of them makes a store"
    assert run("jobs", "show", "nonsense").returncode == 2
    with EZThrottle(store=f"sqlite:///{tmp_path / 'jobs.db'}", allow_private=True, rps=5) as client:
        later = client.submit_job(url=destination.url, retry_at=2_000_000_000_000)["job_id"]
        assert run("jobs", "list").stdout.count("queued") == 1  # also while an engine has it open
        assert "1 job cancelled" in run("jobs", "cancel", later).stdout
        worker = run("worker", "--drain", in_subprocess=True)
        assert "this one takes over when it exits" in worker.stdout
        assert worker.stdout.endswith("no jobs left\n")
        assert ["keeps its own rps" in line for line in worker.stderr.splitlines()] == [False, True]
        gone = run("jobs", "cancel", "0" * 32)
        assert (gone.returncode, "1 job not cancelled" in gone.stderr) == (2, True)


@pytest.mark.extended
def test_jobs_submit_stops_at_an_error_and_can_continue_there(run: Run, tmp_path: Path, destination: API) -> None:
    good, large = {"url": f"{destination.url}/a", "retry_at": 2_000_000_000_000}, {"body": "x" * 9_000_000}
    lines = [json.dumps(good | more) for more in ({}, large, large)]
    (tmp_path / "jobs.ndjson").write_text("\n".join([*lines, "", "nonsense", lines[0]]))
    with EZThrottle(store=f"sqlite:///{tmp_path / 'jobs.db'}", allow_private=True):
        stopped = run("jobs", "submit", "--file", "jobs.ndjson")
    assert (2, True) == (stopped.returncode, "line 5: not a JSON object" in stopped.stderr)
    assert "3 jobs accepted before this line. To continue, add --from-line 5" in stopped.stderr
    (tmp_path / "jobs.ndjson").write_text("\n".join([*lines, "", lines[0], '{"url": "a.test"}']))
    stopped = run("jobs", "submit", "--file", "jobs.ndjson", "--from-line", "5")
    assert "line 6: url: must be an http" in stopped.stderr
    assert "1 job accepted" in stopped.stderr
    assert 4 == run("jobs", "list").stdout.count("queued")


@pytest.mark.parametrize("command", ["status", "top --once", "jobs list", "jobs retry 1", "keys list", "worker"])
def test_a_store_that_cannot_be_reached_is_named_without_its_password(
    run: Run, tmp_path: Path, closed_url: str, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ezthrottle_provider.outbound.jobs.backends.shared_sqlite._OPEN_TIMEOUT_S", 0.0)
    store = closed_url.replace("http://", "redis://:hidden@")
    (tmp_path / "ezthrottle.toml").write_text(f'[outbound]\nstore = "{store}"\nplaintext = true\n')
    refused = run(*command.split())
    assert (2, True) == (refused.returncode, "the outbound store in Redis cannot be reached" in refused.stderr)
    assert "hidden" not in refused.stdout + refused.stderr


def test_submit_accepts_lines_until_the_queue_is_full(run: Run, tmp_path: Path, closed_url: str) -> None:
    (tmp_path / "ezthrottle.toml").write_text("[outbound]\nstore = 'sqlite:///jobs.db'\nmax_jobs = 2\n")
    stdin = "\n".join(json.dumps({"url": f"{closed_url}/{number}"}) for number in range(4))
    stopped = run("jobs", "submit", "--file", "-", stdin=stdin)
    assert "line 3: too many jobs wait" in stopped.stderr
    assert "2 jobs accepted" in stopped.stderr


def test_jobs_show_draws_the_current_workflow_tree(run: Run, destination: API) -> None:
    destination.responses.append(web.Response(status=404))
    url = destination.url
    job = {
        "url": f"{url}/a?key=secret",
        "fallback_job": {"url": f"{url}/b", "on_success": {"url": f"{url}/c", "method": "PUT"}},
        "on_success": {"url": f"{url}/d", "on_failure": {"url": f"{url}/e"}},
        "on_failure": {"url": f"{url}/f"},
    }
    run("jobs", "submit", "--file", "-", stdin=json.dumps(job))
    [first] = [json.loads(line)["job_id"] for line in run("jobs", "list", "--json").stdout.splitlines()]
    tree = run("jobs", "show", first).stdout.partition("\n\n")[2].splitlines()
    assert tree == [
        f"GET {url}/a  queued  <-",
        f"├─ fallback: GET {url}/b  not begun",
        f"├─ on success: GET {url}/d  not begun",
        f"└─ on failure: GET {url}/f  not begun",
    ]
    EZThrottle(store="sqlite:///jobs.db", allow_private=True, rps=1000).close(drain=60)
    ids = {
        json.loads(line)["url"][-1]: json.loads(line)["job_id"]
        for line in run("jobs", "list", "--json").stdout.splitlines()
    }
    assert ids.keys() == set("abcd")
    assert run("jobs", "show", ids["c"]).stdout.partition("\n\n")[2].splitlines() == [
        f"GET {url}/a  200  {first}",
        f"├─ fallback: GET {url}/b  200  {ids['b']}",
        f"│  └─ on success: PUT {url}/c  200  <-",
        f"└─ on success: GET {url}/d  200  {ids['d']}",
    ]
