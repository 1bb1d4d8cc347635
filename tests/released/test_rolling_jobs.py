"""A deploy, and the way back: workers and servers of two versions have the same jobs in one Redis, and lose none."""

import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from testsupport.helpers import until
from testsupport.outbound.fake_api import api, respond_when
from testsupport.outbound.job_server import OPERATOR_KEY
from testsupport.redis_servers import RedisServer

from .programs import LISTENS, TODAY, Program, Programs
from .traffic import CONFIG, Traffic, traffic

SECRET = "the first secret of two"
NEXT_SECRET = "the second secret of two"


@pytest.fixture
def jobs(tmp_path: Path, store_server: RedisServer) -> Iterator[Traffic]:
    """Jobs for all programs that are started in the folder of the test."""
    config = CONFIG.format(url=store_server.url, namespace=store_server.fresh_namespace())
    (tmp_path / "ezthrottle.toml").write_text(config)
    with traffic() as made:
        yield made


def start_clients(programs: Programs, jobs: Traffic, *versions: Path) -> None:
    """Start an app of each version that submits jobs, and makes no calls."""
    jobs.clients = [programs.client(version, config="ezthrottle.toml", idle=True) for version in versions]
    for client in jobs.clients:
        client.await_start()


def deploy(
    programs: Programs,
    jobs: Traffic,
    version: Path,
    before: list[Program],
    stop: Callable[[Program], None] = Program.terminate,
) -> list[Program]:
    """Start a worker and a server of a version, and stop those before one after the other; jobs come all the time."""
    worker = programs.command(version, "worker")
    server = programs.command(version, "serve", "--port", "0", "--api-key", OPERATOR_KEY)
    jobs.until(lambda: worker.finds(r"doing the jobs|running \(") and server.finds(LISTENS))
    jobs.servers.append(str(server.finds(LISTENS)))
    jobs.submit_burst()
    for program in before:
        stop(program)
        jobs.until(lambda program=program: not program.runs)
        assert "Traceback" not in program.output, program.output
    del jobs.servers[:-1]
    for _ in jobs.clients:  # what each version submits is done by this one alone
        jobs.submit()
    return [worker, server]


@pytest.mark.extended
def test_deploy_and_rollback_lose_and_double_nothing(programs: Programs, jobs: Traffic, released: Path) -> None:
    key = programs.command(released, "keys", "create", "acme")
    start_clients(programs, jobs, released, TODAY)
    old, new = jobs.clients
    old.ask("create_webhook_secret", SECRET)
    until(lambda: not key.runs)
    jobs.authorize(re.search(r"ezt_\S+", key.output)[0])
    running = deploy(programs, jobs, released, [])
    running = deploy(programs, jobs, TODAY, running)
    jobs.read()
    new.ask("rotate_webhook_secret", NEXT_SECRET)
    deploy(programs, jobs, released, running)
    jobs.settle()
    jobs.read()
    for secret in (SECRET, NEXT_SECRET):  # after a rotation both sign
        assert jobs.last_is_signed_with(secret)


@pytest.mark.extended
def test_control_a_changed_row_is_noticed(programs: Programs, jobs: Traffic, released: Path, tmp_path: Path) -> None:
    other = shutil.copytree(released, tmp_path / "changed")
    encoding = other / "ezthrottle_provider/outbound/jobs/stores/redis/encoding.py"
    encoding.write_text(encoding.read_text().replace("(created_at) + encrypted", '(created_at) + b"2" + encrypted'))
    programs.command(released, "worker")
    start_clients(programs, jobs, other)
    jobs.submit()
    with pytest.raises(AssertionError, match="Counter"):
        jobs.settle()


@pytest.mark.extended
def test_no_job_is_lost_when_workers_of_both_versions_are_killed(
    programs: Programs, jobs: Traffic, released: Path
) -> None:
    start_clients(programs, jobs, released, TODAY)
    running: list[Program] = []
    for version in (released, TODAY, released):
        running = deploy(programs, jobs, version, running, Program.close)
    jobs.settle(killed=True)
    jobs.read()


@pytest.mark.parametrize("new_submits", [True, False], ids=["an older worker", "an older app"])
def test_a_timeout_fallback_starts_once_whichever_version_runs_its_job(
    programs: Programs, released: Path, store_server: RedisServer, new_submits: bool
) -> None:
    options = {"store": store_server.url, "namespace": store_server.fresh_namespace()}
    options |= {"plaintext": True, "allow_private": True}
    app, worker = (TODAY, released) if new_submits else (released, TODAY)
    with api() as primary, api() as backup:
        primary.always = respond_when(lambda: backup.calls, status=500)
        clients = [programs.client(app, idle=True, **options), programs.client(worker, **options)]
        for client in clients:
            client.await_start()

        fallback = {"url": backup.url, "method": "POST", "trigger": {"type": "on_timeout", "timeout_ms": 200}}
        job = {"url": primary.url, "method": "POST", "timeout_ms": 1_000, "fallback_job": fallback}
        [receipt] = clients[0].ask("submit_many", [job])
        [(status, _, _)] = clients[0].ask("results", [receipt["job_id"]], 30)
        assert (200, 1) == (status, len(backup.calls))
