"""HTTP clients of two versions, paced through one Redis, keep to what an API allows them together."""

import subprocess
from pathlib import Path

import pytest

from testsupport.helpers import until
from testsupport.outbound.fake_api import Gcra, api
from testsupport.redis_servers import RedisServer

from .programs import TIMEOUT_S, TODAY, Programs

RPS = 50
TOLERANCE_S = 0.4  # as long as a busy machine may hold calls up, so that they arrive together
CALLER = str(Path(__file__).with_name("a_caller.py"))


def refused(programs: Programs, *callers: tuple[Path, str], calls: int) -> int:
    """Let programs of these versions, each with a Redis, call one API; return how many calls it refused."""
    with api() as called:
        called.always = limit = Gcra(RPS, TOLERANCE_S)
        running = [
            programs.start(version, CALLER, called.url, url, str(RPS), str(calls), stdin=subprocess.PIPE)
            for version, url in callers
        ]
        until(lambda: all(caller.finds("ready") for caller in running))
        for caller in running:
            caller.process.stdin.close()
        for caller in running:
            assert 0 == caller.process.wait(TIMEOUT_S), caller.output
            assert calls == caller.output.count("200"), caller.output
    return limit.refused


@pytest.mark.timed
def test_callers_of_both_versions_share_one_rate_limit(
    programs: Programs, released: Path, store_server: RedisServer
) -> None:
    assert 0 == refused(programs, (released, store_server.url), (TODAY, store_server.url), calls=40)


@pytest.mark.timed
def test_control_callers_that_share_nothing_are_refused(
    programs: Programs, released: Path, store_server: RedisServer
) -> None:
    other = store_server.url.replace("/0", "/1")  # another database
    assert 0 < refused(programs, (released, store_server.url), (TODAY, other), calls=40)
