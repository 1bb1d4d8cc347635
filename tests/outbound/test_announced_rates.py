"""Twenty processes call one API with one key, and the API changes the rate that it announces: 10, 2, and 10 again."""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from typing import NamedTuple

import pytest
from aiohttp import web

from testsupport.helpers import until
from testsupport.outbound.fake_api import api
from testsupport.redis_servers import OwnServer, find_server
from testsupport.releases import ROOT, environment_of

pytestmark = pytest.mark.timed

PROCESSES = 20
HIGH, LOW = 10, 2


class Rates(NamedTuple):
    after_cut: int  # calls from one second after the first response that announced it, in three seconds
    after_rise: int  # calls from two seconds after the first response that announced it, in two seconds


def measure(kind: str) -> Rates:
    announced = [HIGH]

    async def respond(request: web.Request) -> web.Response:
        return web.Response(headers={"X-EZTHROTTLE-RPS": str(announced[0])})

    def announce(rps: int, for_s: float) -> float:
        announced[0] = rps
        calls = len(server.calls)
        until(lambda: len(server.calls) > calls)
        time.sleep(for_s)
        return server.calls[calls].at

    def count(since: float, seconds: float) -> int:
        return sum(since <= call.at < since + seconds for call in server.calls)

    with ExitStack() as stack:
        server = stack.enter_context(api())
        server.always = respond
        redis = stack.enter_context(OwnServer(find_server()))
        processes = [start(stack, kind, redis.url, server.url) for _ in range(PROCESSES)]
        assert ["ready\n"] * PROCESSES == [process.stdout.readline() for process in processes]
        for process in processes:
            print(file=process.stdin, flush=True)

        announce(HIGH, 10.0)
        cut_at = announce(LOW, 12.0)
        raised_at = announce(HIGH, 4.5)
        return Rates(count(cut_at + 1.0, 3.0), count(raised_at + 2.0, 2.0))


def start(stack: ExitStack, kind: str, redis_url: str, url: str) -> subprocess.Popen:
    environment = environment_of(ROOT)
    environment["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
    command = [sys.executable, "-m", "tests.outbound.limit_sharer", kind, redis_url, "app", json.dumps({url: {}})]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    process = stack.enter_context(subprocess.Popen(command, env=environment, text=True, **pipes))
    stack.callback(process.kill)
    return process


@pytest.mark.parametrize("kind", ["httpx", "block", "jobs"])
def test_a_cut_holds_after_a_second_and_a_rise_is_used_after_two(kind: str) -> None:
    rates = measure(kind)
    print(rates)
    assert rates.after_cut <= 3 * LOW + 1
    assert rates.after_rise >= 0.8 * 2 * HIGH
