"""On gevent, customers take turns when handlers block the loop."""

import json
import subprocess
import sys

import pytest

from testsupport.helpers import ROOT

pytestmark = pytest.mark.slow

CONNECTIONS = 16


def run(framework, program, **options):
    command = [sys.executable, "-m", "tests.inbound.concurrency.greenlet_programs", framework, program]
    done = subprocess.run(
        [*command, json.dumps(options)], cwd=ROOT, capture_output=True, text=True, check=False, timeout=100
    )
    assert 0 == done.returncode, done.stderr
    return int(done.stdout)


@pytest.mark.parametrize("framework", ["flask", "django"])
def test_a_quiet_customer_waits_for_few_requests_of_a_script(framework):
    assert run(framework, "overtakers") <= CONNECTIONS // 4


def test_control_in_a_dry_run_it_waits_for_most_of_them():
    assert run("flask", "overtakers", enforce=False) > CONNECTIONS // 2


def test_turns_do_not_limit_how_many_handlers_wait_for_something_else():
    assert 4 * CONNECTIONS == run("flask", "yielding", max_concurrent=1000)
