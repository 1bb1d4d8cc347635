"""Without Redis, a worker of a released version shares a ``state_dir`` with today's, which stores its pauses there."""

from __future__ import annotations

from pathlib import Path

import pytest

from ezthrottle_provider import Provider
from testsupport.helpers import until
from testsupport.releases import LATEST

from .programs import Programs

OLD_WORKER = """
import sys, time
from ezthrottle_provider import Provider

provider = Provider(state_dir=sys.argv[1])
provider.pause("ip:192.0.2.1")
while not provider.is_off:
    provider.gate.tick()
    time.sleep(0.02)
print("is off, and has paused", *sorted(provider.paused))
provider.on()
time.sleep(600)
"""


@pytest.mark.parametrize(
    ("released", "paused_in_old", "paused_in_new"),
    [
        pytest.param("125812f", "ip:192.0.2.1", {"ip:192.0.2.2"}, id="0.6.0 keeps its pauses to itself"),
        pytest.param(
            LATEST, "ip:192.0.2.1 ip:192.0.2.2", {"ip:192.0.2.1", "ip:192.0.2.2"}, id="the latest shares them"
        ),
    ],
    indirect=["released"],
)
def test_the_switch_works_both_ways_and_no_pause_is_lost(
    programs: Programs, released: Path, paused_in_old: str, paused_in_new: set[str], state_dir
) -> None:
    new = Provider(state_dir=str(state_dir))
    new.pause("ip:192.0.2.2")
    new.limit("ip:192.0.2.3", rps=1)
    new.off()

    old = programs.start(released, "-c", OLD_WORKER, str(state_dir))
    until(lambda: old.finds(f"is off, and has paused {paused_in_old}\n"))
    until(lambda: not new.is_off, new.gate.tick)
    later = Provider(state_dir=str(state_dir))
    assert (paused_in_new, {"ip:192.0.2.3": "rps = 1"}) == (later.paused, later.limit_overrides)
    assert "Traceback" not in old.output
