"""Without Redis, a worker of a released version shares a ``state_dir`` with today's, which stores its pauses there."""

from pathlib import Path

from ezthrottle_provider import Provider
from testsupport.helpers import until

from .programs import Programs

OLD_WORKER = """
import sys, time
from ezthrottle_provider import Provider

provider = Provider(state_dir=sys.argv[1])
provider.pause("ip:192.0.2.1")
while not provider.runtime.current.is_off:
    provider.runtime.gate.ticks.tick()
    time.sleep(0.02)
print("is off, and has paused", *sorted(provider.runtime.current.paused))
provider.on()
time.sleep(600)
"""


def test_the_switch_works_both_ways_and_no_pause_is_lost(programs: Programs, released: Path, state_dir) -> None:
    new = Provider(state_dir=str(state_dir))
    new.pause("ip:192.0.2.2")
    new.limit("ip:192.0.2.3", rps=1)
    new.off()

    old = programs.start(released, "-c", OLD_WORKER, str(state_dir))
    until(lambda: old.finds("is off, and has paused ip:192.0.2.1 ip:192.0.2.2\n"))
    until(lambda: not new.runtime.current.is_off, new.runtime.gate.ticks.tick)
    later = Provider(state_dir=str(state_dir))
    assert {"ip:192.0.2.1", "ip:192.0.2.2"} == later.runtime.current.paused
    assert {"ip:192.0.2.3": "rps = 1"} == later.runtime.controls.overrides.descriptions
    assert "Traceback" not in old.output
