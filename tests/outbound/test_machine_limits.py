"""Without Redis, the processes of one app on one machine share each outbound limit."""

import asyncio
import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from aiohttp import web

from testsupport.helpers import until
from testsupport.outbound.callers import KINDS
from testsupport.outbound.fake_api import Gcra, rate_utilization, respond_when

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
EIGHT = (*KINDS, "call", "httpx", "requests")


class Workers:
    """Processes that wait until they are told to call the API."""

    def __init__(self, stack, api, folder):
        self.stack = stack
        self.api = api
        self.folder = folder

    def start(self, kinds, calls, *, cwd=None, env=None, max_wait=30, **limits):
        options = {"max_wait": max_wait, "destinations": {"127.0.0.1": limits}}
        env = os.environ | {"PYTHONPATH": str(ROOT), "TMPDIR": str(self.folder)} | (env or {})
        workers = []
        for kind in kinds:
            command = [sys.executable, "-m", "tests.outbound.machine_worker", kind, self.api.url, json.dumps(options)]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            worker = subprocess.Popen([*command, str(calls)], cwd=cwd or self.folder, env=env, **pipes)
            workers.append(self.stack.enter_context(worker))
            self.stack.callback(worker.kill)
        assert ["ready\n"] * len(workers) == [worker.stdout.readline() for worker in workers]
        return workers

    def run(self, kinds, calls, **options):
        """Return how many calls were too late. The processes stay."""
        return too_late(go(self.start(kinds, calls, **options)))


def go(workers):
    for worker in workers:
        print(file=worker.stdin, flush=True)
    return workers


def too_late(workers):
    return sum(int(worker.stdout.readline()) for worker in workers)


@pytest.fixture
def workers(destination, tmp_path):
    with ExitStack() as stack:
        yield Workers(stack, destination, tmp_path)


def counting_concurrency(api, takes_s):
    running = [0]

    async def respond(request):
        running.append(running[-1] + 1)
        await asyncio.sleep(takes_s)
        running.append(running[-1] - 1)
        return web.Response()

    api.always = respond
    return running


def span_s(api):
    return api.calls[-1].at - api.calls[0].at


@pytest.mark.parametrize("limit", ["rps", "rps_total"])
def test_a_rate_holds_for_all_clients_together(workers, destination, limit):
    assert 0 == workers.run(EIGHT, 3, **{"rps": 1000, limit: 10})
    assert 24 == len(destination.calls)
    assert span_s(destination) > 1.8


@pytest.mark.timed
@pytest.mark.parametrize("is_announced", [False, True], ids=["configured", "announced"])
@pytest.mark.parametrize("kind", [*KINDS, "call"])
def test_eight_processes_use_the_rate_and_get_no_rejection(workers, destination, kind, is_announced):
    limit = Gcra(5, tolerance_s=0.1)

    async def respond(request):
        response = await limit(request)
        response.headers.update({"X-EZTHROTTLE-RPS": "5"} if is_announced else {})
        return response

    destination.always = respond
    # A process that lost its place in the line would not keep this ``max_wait``.
    assert 0 == workers.run([kind] * 8, 5, max_wait=5, **({} if is_announced else {"rps": 5}))
    print(kind, is_announced, limit.refused, rate_utilization(limit.served[2:], 5))
    assert 0 == limit.refused
    assert rate_utilization(limit.served[2:], 5) >= 0.9


@pytest.mark.parametrize("limit", ["budget", "budget_total"])
def test_a_budget_of_ten_lets_ten_through(workers, destination, limit):
    assert 14 == workers.run(EIGHT, 3, max_wait=5, rps=1000, **{limit: ["10/hour"]})
    assert 10 == len(destination.calls)


@pytest.mark.parametrize("limit", ["max_concurrent", "max_concurrent_total"])
def test_a_limit_on_concurrency_holds(workers, destination, limit):
    running = counting_concurrency(destination, 0.05)
    assert 0 == workers.run(EIGHT, 5, rps=1000, **{limit: 2})
    assert 2 == max(running)


def test_a_cooldown_stops_the_other_processes(workers, destination):
    destination.responses.append(web.Response(status=429, headers={"Retry-After": "600"}))
    workers.run(["httpx"], 1, rps=1000)
    assert 2 == workers.run(["requests", "call"], 1, rps=1000)
    assert 1 == len(destination.calls)


@pytest.mark.parametrize("limit", ["max_concurrent", "max_concurrent_total"])
def test_a_killed_process_strands_neither_its_slot_nor_its_place(workers, destination, limit):
    is_killed = False
    destination.responses.append(respond_when(lambda: is_killed))
    holder, waiter, survivor = workers.start(["httpx"] * 3, 1, rps=1000, **{limit: 1})
    go([holder])
    until(lambda: destination.calls)
    go([waiter, survivor])
    time.sleep(0.3)
    assert 1 == len(destination.calls), "the control"

    holder.kill()
    waiter.kill()
    assert 0 == too_late([survivor])
    is_killed = True


@pytest.mark.parametrize("has_crashed", [False, True])
def test_the_state_ends_with_the_last_process(workers, destination, tmp_path, has_crashed):
    limits = {"max_wait": 1, "rps": 1000, "budget": ["2/hour"]}
    for _ in range(2):
        [worker] = go(workers.start(["httpx"], 3, **limits))
        assert 1 == too_late([worker])
        if has_crashed:
            worker.kill()
        worker.communicate()
    assert has_crashed == bool(list(tmp_path.glob("*.outbound")))


@pytest.mark.parametrize("reason", ["another app", "another test", "no folder", "control"])
def test_processes_that_must_not_share_work_alone(workers, tmp_path, reason):
    (tmp_path / "other").mkdir()
    (tmp_path / "file").touch()
    second = {
        "another app": {"cwd": tmp_path / "other"},
        "another test": {"env": {"PYTEST_CURRENT_TEST": "test_other (call)"}},
        "no folder": {"env": {"TMPDIR": str(tmp_path / "file")}},
        "control": {},
    }[reason]
    limits = {"max_wait": 1, "rps": 1000, "budget": ["2/hour"]}
    assert 0 == workers.run(["httpx"], 2, **limits)
    assert (3 if reason == "control" else 1) == workers.run(["httpx"], 3, **limits, **second)


def run_script(folder, text, *arguments):
    (folder / "script.py").write_text(text)
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
    command = [sys.executable, *arguments]
    return subprocess.Popen(command, cwd=folder, env=env | {"TMPDIR": str(folder)}, stdout=subprocess.PIPE, text=True)


FORK_FOR_EACH_CALL = """
import os
from ezthrottle_provider import Throttle

throttle = Throttle(max_wait=0.2, destinations={"api.example.com": {"rps": 1000, "budget": ["3/hour"]}})
for number in range(6):
    if number == 2:
        throttle.call("api.example.com", lambda: print("parent", flush=True))
    if not os.fork():
        try:
            throttle.call("api.example.com", lambda: print("child", flush=True))
        finally:
            os._exit(0)
    os.wait()
"""


def test_children_that_live_for_one_call_share_with_their_parent(tmp_path):
    output, _ = run_script(tmp_path, FORK_FOR_EACH_CALL, "script.py").communicate()
    assert ["child", "child", "parent"] == output.split()


USERS_TEST = """
import pathlib, time, unittest, os
from ezthrottle_provider import Throttle

throttle = Throttle(max_wait=0.2, destinations={"api.example.com": {"rps": 1000, "budget": ["1/hour"]}})

class Test(unittest.TestCase):
    def test_call(self):
        try:
            throttle.call("api.example.com", dict)
        finally:
            pathlib.Path(f"{os.getpid()}.done").touch()
        while len(list(pathlib.Path().glob("*.done"))) < 2:
            time.sleep(0.01)
"""


@pytest.mark.parametrize("runner", ["pytest script.py", "unittest script"])
def test_two_runs_of_a_users_tests_at_once_do_not_meet(tmp_path, runner):
    runs = [run_script(tmp_path, USERS_TEST, "-m", *runner.split()) for _ in range(2)]
    outputs = [run.communicate() for run in runs]
    assert [0, 0] == [run.returncode for run in runs], outputs
