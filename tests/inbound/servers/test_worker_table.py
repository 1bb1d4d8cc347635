"""Sync workers see each other's requests, keep one of them free, and leave nothing behind when they are killed."""

import subprocess
import sys
from contextlib import ExitStack

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from ezthrottle_provider.inbound.concurrency.worker_cap import WorkerCap
from ezthrottle_provider.inbound.servers.worker_table import WorkerTable, pack_names, table_path, unpack_names

EXPORT = pack_names("id:noisy", "", "GET /export")
WORKER = """
import sys, pathlib
from ezthrottle_provider.inbound.servers.worker_table import WorkerTable, pack_names
table = WorkerTable(pathlib.Path(sys.argv[1]), 3)
table.begin(100.0, pack_names("id:noisy", "", "GET /export"))
print(flush=True)
sys.stdin.read()
"""


@pytest.fixture
def start_exporting():
    def start(path):
        command = [sys.executable, "-c", WORKER, path]
        worker = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert b"\n" == worker.stdout.readline()
        return worker

    with ExitStack() as stack:
        yield start


def last_worker(path, customer):
    """Return the third of three workers, which has served a customer's short requests."""
    reserve = WorkerCap(WorkerTable(path, 3), 3)
    names = pack_names(customer, "", "GET /items")
    for at in range(90, 103):
        reserve.table.begin(at, names)
        reserve.finish(at + 0.05, names)
    return reserve


@pytest.mark.slow
def test_the_last_worker_is_kept_for_others_until_an_exporting_one_is_killed(tmp_path, start_exporting):
    path = table_path(str(tmp_path), "shop")
    first, _ = start_exporting(path), start_exporting(path)
    reserve = last_worker(path, "id:quiet")
    assert reserve.wait_s(103.0, EXPORT) > 0
    assert 0 == reserve.wait_s(103.0, pack_names("id:noisy", "", "GET /items"))
    assert 0 == reserve.wait_s(103.0, pack_names("id:quiet", "", "GET /export"))
    assert [("id:noisy", "GET /export", 2)] == [one[:3] for one in reserve.occupations(103.0)]

    first.kill()
    first.wait()
    assert 0 == reserve.wait_s(104.0, EXPORT)
    start_exporting(path)
    assert [0, 1, 2] == sorted(reserve.table.live_rows())


@pytest.mark.slow
def test_a_lone_customer_gets_the_last_worker(tmp_path, start_exporting):
    path = table_path(str(tmp_path), "shop")
    for _ in range(2):
        start_exporting(path)
    assert 0 == last_worker(path, "id:noisy").wait_s(103.0, EXPORT)


@pytest.mark.slow
def test_only_the_tables_of_ended_servers_are_deleted(tmp_path, start_exporting):
    own = table_path(str(tmp_path), "shop")
    ended, running = (own.with_stem(f"ezthrottle-app-{name}-0") for name in ("ended", "running"))
    start_exporting(running)
    start_exporting(ended).communicate()
    WorkerTable(own, 2)
    assert {own, running} == set(tmp_path.iterdir())


@seed(5)
@given(st.text(st.characters(min_codepoint=32, codec="utf-8"), max_size=300))
def test_names_of_any_length_stay_apart(name):
    assert unpack_names(pack_names(name + "a", "", "")) != unpack_names(pack_names(name + "b", "", ""))
