"""A peer that fails in a benchmark must not make ours look good."""

import math
import sys
from pathlib import Path

import pytest

from loadtests.harness.peers.destination import Destination
from loadtests.harness.peers.trials import Trials, best

pytestmark = pytest.mark.slow


@pytest.mark.extended
def test_a_job_queue_that_fails_has_no_figure_and_then_no_peer_is_the_best() -> None:
    with Destination() as destination:
        trials = Trials(destination, Path(sys.executable))  # this interpreter has no huey
        assert trials.ours(100, users=4) > 0
        assert trials.ours(100, is_serial=True) > 0
        assert math.isnan(best([3.0, trials.peer("huey", 10), 5.0]))
