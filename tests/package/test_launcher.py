"""A server that does not stop is killed, with its workers."""

from contextlib import suppress

import psutil
import pytest

from testsupport.helpers import until
from testsupport.launcher import Launched


def is_running(pid):
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


def test_a_program_that_ignores_sigterm_is_killed_with_its_child():
    with Launched(["sh", "-c", "trap '' TERM; sleep 100 & echo $!; wait"], grace_s=0.05) as program:
        program.wait_until(lambda: program.output.endswith("\n"))
        assert is_running(int(program.output))
    until(lambda: not is_running(int(program.output)))


def test_a_program_that_ends_early_fails_with_its_output():
    with Launched(["sh", "-c", "echo no such app"]) as program, pytest.raises(AssertionError, match="no such app"):
        program.wait_until(lambda: False)
