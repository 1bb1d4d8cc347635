"""Replay one seed of the cluster simulation, and tell in words how it ended.

python -m tests.sharing.cluster --seed 123 --steps 1000 [--mutant leases_never_end]
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from .mutants import MUTANTS
from .replays import SeedError, replay

__all__ = ["main"]


def main(argv: Sequence[str] | None = None) -> int:
    """The command line; returns 0 when all invariants held."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--steps", type=int, default=1000, metavar="N", help="events before all faults end")
    parser.add_argument("--mutant", choices=sorted(MUTANTS), help="a deliberate fault of the logic")
    parser.add_argument("--told", type=int, default=50, metavar="N", help="of the last events, in words")
    options = parser.parse_args(argv)
    try:
        simulation = replay(options.seed, options.steps, options.mutant, told=options.told)
    except SeedError as failure:
        print(failure)
        return 1
    print("\n".join(simulation.story(options.told)))
    print(f"all invariants held; {simulation.steps} events, {simulation.now:.1f} s, {simulation.books.figures()}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
