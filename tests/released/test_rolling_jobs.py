"""A deploy, and the way back: workers and servers of two versions have the same jobs in one Redis, and lose none."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from ezthrottle_provider.testing import RedisServer
from tests.helpers import until

from .changes import CHANGES, changed
from .history import FIRST
from .programs import LISTENS, TODAY, Program, Programs
from .traffic import CONFIG, Traffic, traffic

SECRET, NEXT_SECRET = "the first secret of two", "the second secret of two"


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
    worker, server = programs.command(version, "worker"), programs.command(version, "serve", "--port", "0")
    jobs.until(lambda: worker.finds(r"doing the jobs|running \(") and server.finds(LISTENS))
    jobs.servers.append(str(server.finds(LISTENS)))
    jobs.crowd()
    for program in before:
        stop(program)
        jobs.until(lambda program=program: not program.runs)
        assert "Traceback" not in program.said, program.said
    del jobs.servers[:-1]
    for _ in jobs.clients:  # what each version submits is done by this one alone
        jobs.submit()
    return [worker, server]


@pytest.mark.slow
def test_a_deploy_and_the_way_back_lose_and_double_nothing(programs: Programs, jobs: Traffic, released: Path) -> None:
    key = programs.command(released, "keys", "create", "acme")
    start_clients(programs, jobs, released, TODAY)
    old, new = jobs.clients
    old.ask("create_webhook_secret", SECRET)
    until(lambda: not key.runs)
    jobs.authorize(re.search(r"ezt_\S+", key.said)[0])
    running = deploy(programs, jobs, released, [])
    running = deploy(programs, jobs, TODAY, running)
    jobs.read()
    new.ask("rotate_webhook_secret", NEXT_SECRET)
    deploy(programs, jobs, released, running)
    jobs.settle()
    jobs.read()
    for secret in (SECRET, NEXT_SECRET):  # after a rotation both sign
        assert jobs.last_is_signed_with(secret)


@pytest.mark.promise
@pytest.mark.slow
@pytest.mark.parametrize("released", [FIRST], indirect=True)
def test_control_a_changed_row_is_noticed(
    programs: Programs, jobs: Traffic, released: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    other = changed(released, "a job's row has a new field", tmp_path_factory.mktemp("changed") / "source")
    programs.command(released, "worker")
    start_clients(programs, jobs, other)
    jobs.submit()
    with pytest.raises(AssertionError, match="Counter"):
        jobs.settle()


# Long, as each change takes a deploy of its own: the formats change seldom, and so do the tests that guard them.
@pytest.mark.promise
@pytest.mark.parametrize("released", [FIRST], indirect=True)
@pytest.mark.parametrize("change", CHANGES)
def test_control_a_deploy_notices_every_change_of_a_format(
    programs: Programs, jobs: Traffic, released: Path, tmp_path_factory: pytest.TempPathFactory, change: str
) -> None:
    other = changed(released, change, tmp_path_factory.mktemp("changed") / "source")

    def deploy_both() -> None:
        start_clients(programs, jobs, released, other)
        deploy(programs, jobs, other, deploy(programs, jobs, released, []))
        jobs.settle()
        jobs.read()

    with pytest.raises(AssertionError):
        deploy_both()


# Long, as kills come at other moments each time, and most of them hit nothing.
@pytest.mark.promise
def test_no_job_is_lost_when_workers_of_both_versions_are_killed(
    programs: Programs, jobs: Traffic, released: Path
) -> None:
    start_clients(programs, jobs, released, TODAY)
    running: list[Program] = []
    for version in [released, TODAY] * 5:
        running = deploy(programs, jobs, version, running, Program.close)
    jobs.settle(killed=True)
    jobs.read()
