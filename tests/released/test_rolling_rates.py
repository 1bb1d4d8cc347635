"""HTTP clients of two versions, paced through one Redis, keep to what an API allows them together."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from ezthrottle_provider.testing import RedisServer
from testsupport.helpers import until
from testsupport.outbound.fake_api import Gcra, api
from testsupport.releases import FIRST, source_of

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
@pytest.mark.parametrize("released", [FIRST], indirect=True)
def test_control_callers_that_share_nothing_are_refused(
    programs: Programs, released: Path, store_server: RedisServer
) -> None:
    other = store_server.url.replace("/0", "/1")  # another database
    assert 0 < refused(programs, (released, store_server.url), (TODAY, other), calls=40)


# Makes one call, reports the response that its arguments state, and prints the rate at which it would go on.
REPORTER = """
import sys
from ezthrottle_provider import Throttle

redis_url, status, *rps = sys.argv[1:]
throttle = Throttle(rps=100, redis_url=redis_url)
with throttle.turn("api.example.com") as turn:
    turn.report(int(status), {"X-EZTHROTTLE-RPS": value for value in rps})
with throttle.turn("api.example.com"):
    [key] = throttle._core.pacer._keys.values()
    print(f"rate={key.limiter.rps:g}.")
"""


def test_the_temporary_rate_of_an_error_leaves_the_rate_that_version_0_7_0_has_stored(
    programs: Programs, store_server: RedisServer
) -> None:
    def output_after(version: Path, *response: str) -> str:
        program = programs.start(version, "-c", REPORTER, store_server.url, *response)
        assert 0 == program.process.wait(TIMEOUT_S), program.output
        return program.output

    store_server.flush()
    released = source_of("71340a4")
    assert "rate=40." in output_after(released, "200", "40")
    assert "rate=40." in output_after(TODAY, "200")
    assert "rate=20." in output_after(TODAY, "404", "20")
    assert "rate=40." in output_after(released, "200")
