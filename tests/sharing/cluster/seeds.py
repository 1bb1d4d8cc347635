"""Runs one seed of the cluster simulation, and describes a failure."""

from contextlib import nullcontext

from redis import Redis

from . import mutants
from .scenarios import draw_scenario
from .simulation import Simulation

__all__ = ["SeedError", "command", "replay"]


class SeedError(AssertionError):
    """A seed that fails: how to replay it, and how it ended."""


def command(seed: int, steps: int, mutant: str | None = None) -> str:
    """Return the command that replays a seed."""
    return f"python -m tests.sharing.cluster --seed {seed} --steps {steps}" + (f" --mutant {mutant}" if mutant else "")


def replay(redis: Redis, seed: int, steps: int, mutant: str | None = None, *, last_events: int = 0) -> Simulation:
    """Run a seed, with its lines on a server that it empties.

    Raises ``SeedError`` when an invariant does not hold, or the logic itself fails. It lists the ``last_events``.
    """
    simulation = None
    with mutants.applied(mutant) if mutant else nullcontext():
        try:
            simulation = Simulation(draw_scenario(seed), redis)
            simulation.run(steps)
        except Exception as error:  # whatever the logic raises is a finding, as is a broken invariant
            recent_events = [] if simulation is None or not last_events else simulation.recent_events(last_events)
            what = str(error) if isinstance(error, AssertionError) else repr(error)
            raise SeedError("\n".join([*recent_events, what, command(seed, steps, mutant)])) from error
    return simulation
