"""Replays: one seed of the cluster simulation, run to its end, and what to tell of it when it fails."""

from __future__ import annotations

from contextlib import nullcontext

from . import mutants
from .simulation import Simulation
from .worlds import draw_world

__all__ = ["SeedError", "command", "replay"]


class SeedError(AssertionError):
    """A seed that fails: how to replay it, and how it ended."""


def command(seed: int, steps: int, mutant: str | None = None) -> str:
    """Return the command that replays a seed."""
    return f"python -m tests.sharing.cluster --seed {seed} --steps {steps}" + (f" --mutant {mutant}" if mutant else "")


def replay(seed: int, steps: int, mutant: str | None = None, *, told: int = 0) -> Simulation:
    """Run a seed. Raises ``SeedError`` when an invariant does not hold, or the logic itself fails.

    ``told`` is how many of the last events its message tells in words.
    """
    simulation = None
    with mutants.applied(mutant) if mutant else nullcontext():
        try:
            simulation = Simulation(draw_world(seed))
            simulation.run(steps)
        except Exception as error:  # whatever the logic raises is a finding, as is a broken invariant
            story = [] if simulation is None or not told else simulation.story(told)
            what = str(error) if isinstance(error, AssertionError) else repr(error)
            raise SeedError("\n".join([*story, what, command(seed, steps, mutant)])) from error
    return simulation
