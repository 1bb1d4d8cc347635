"""Replay one seed of the cluster simulation, and print its last events.

python -m tests.sharing.cluster --seed 123 --steps 1000 [--mutant leases_never_expire]
"""

import argparse
import sys
from collections.abc import Sequence

from redis import Redis

from testsupport.redis_servers import OwnServer, find_server

from .mutants import MUTANTS
from .seeds import SeedError, replay

__all__ = ["main"]


def main(argv: Sequence[str] | None = None) -> int:
    """The command line; returns 0 when all invariants held."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--steps", type=int, default=1000, metavar="N", help="events before all faults end")
    parser.add_argument("--mutant", choices=sorted(MUTANTS), help="a deliberate fault of the logic")
    parser.add_argument("--last-events", type=int, default=50, metavar="N", help="how many events to print")
    options = parser.parse_args(argv)
    try:
        with OwnServer(find_server()) as server, Redis.from_url(server.url, protocol=2, decode_responses=True) as redis:
            simulation = replay(redis, options.seed, options.steps, options.mutant, last_events=options.last_events)
    except SeedError as failure:
        print(failure)
        return 1
    print("\n".join(simulation.recent_events(options.last_events)))
    print(
        f"all invariants held; {simulation.steps} events, {simulation.now:.1f} s, {simulation.measurements.figures()}"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
