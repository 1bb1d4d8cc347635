"""Runs ``month_judge.py``. ``python -m tests.ledger.month_judge`` tries other seeds."""

import subprocess
import sys

import pytest

from testsupport.helpers import ROOT
from testsupport.releases import environment_of, source_of

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="it fills a disk with prlimit")]


def judge(*arguments, env=None):
    command = [sys.executable, "-m", "tests.ledger.month_judge", *arguments]
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


# In the single histories, an app gives up its name and takes it again, or a disk fills after a move from Redis.
@pytest.mark.parametrize("seeds", [("0", "11"), *((seed, seed) for seed in ("1048", "1165", "2001", "2005", "3029"))])
def test_a_month_of_operations_is_billed_as_the_log_says_or_the_report_fails(seeds):
    code, output = judge(*seeds)
    assert 0 == code, output


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(5))
def test_so_it_is_on_real_servers(seed):
    code, output = judge(str(seed), str(seed), "--servers")
    assert 0 == code, output


def test_control_the_release_without_a_memory_gives_short_reports():
    environment = environment_of(source_of("2583c14"))
    environment["PYTHONPATH"] += f":{ROOT}"
    assert "the report exits with 0, and has" in judge("0", "5", env=environment)[1]
