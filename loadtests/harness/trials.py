"""One trial of a comparison: some load for some seconds after a warm-up, and what became of it."""

import json
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from testsupport.load_generator import Generator

from .apps import FIGURES
from .servers import Placement
from .sources import Flood, Steady

__all__ = [
    "Measurements",
    "Trial",
    "best",
    "by_lowest_p99",
    "per_s",
    "percentile",
    "read_measurements",
    "run_trial",
    "settle",
]

_SETTLE_S: Final = 0.2
_TIMEOUT_S: Final = 2.0  # for the quiet customer's last responses


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurements:
    """What the app itself has measured so far: its CPU time, and the seconds of service by key."""

    at: float
    cpu_s: float
    slot_s: dict[str, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """What became of a trial's load. CPU is in parts of a core."""

    latencies: list[float]
    refused: int
    failed: int
    flood_per_s: float
    slot_s: dict[str, float]  # by key, as the handler measured them
    flood_refused: int
    lag_s: float
    others: float  # what other processes took of the two cores
    server_cpu: float

    @property
    def p50_s(self) -> float:
        return percentile(self.latencies, 0.50)

    @property
    def p99_s(self) -> float:
        return percentile(self.latencies, 0.99)


def percentile(values: Sequence[float], part: float) -> float:
    """Return the smallest value that at least this part of all does not exceed; NaN of none."""
    if not values:
        return math.nan
    return sorted(values)[max(0, math.ceil(part * len(values)) - 1)]


def read_measurements(generator: Generator) -> Measurements:
    """Ask the app for its own measurements."""
    return Measurements(**json.loads(generator.get(FIGURES)))


def run_trial(
    generator: Generator,
    placement: Placement,
    *,
    seconds: float,
    warm_up_s: float,
    quiet: Steady | None = None,
    floods: Sequence[Flood] = (),
) -> Trial:
    """Let load that has just begun run for ``seconds`` after the warm-up, then end it."""
    generator.run(warm_up_s)
    before = read_measurements(generator)
    own_s = time.process_time()
    busy_before_s = placement.busy_s()
    for flood in floods:
        flood.reset()
    if quiet is not None:
        quiet.begin()
    started = generator.clock()
    generator.run(seconds)
    elapsed_s = generator.clock() - started
    served = sum(flood.served for flood in floods)
    refused = sum(flood.refused for flood in floods)
    own_s = time.process_time() - own_s
    busy_s = placement.busy_s()
    after = read_measurements(generator)
    server_cpu = (after.cpu_s - before.cpu_s) / (after.at - before.at)
    others = (
        0.0 if busy_s is None or busy_before_s is None else (busy_s - busy_before_s - own_s) / elapsed_s - server_cpu
    )
    if quiet is not None:
        quiet.end(timeout_s=_TIMEOUT_S)
    for flood in floods:
        flood.stop()
    return Trial(
        latencies=quiet.latencies if quiet else [],
        refused=quiet.refused if quiet else 0,
        failed=sum(flood.lost_count for flood in floods) + (quiet.failed if quiet else 0),
        flood_per_s=served / elapsed_s,
        slot_s={key: slot_s - before.slot_s.get(key, 0.0) for key, slot_s in after.slot_s.items()},
        flood_refused=refused,
        lag_s=percentile(generator.lags, 0.99) if generator.lags else 0.0,
        others=max(0.0, others),
        server_cpu=server_cpu,
    )


def best(those: Sequence[Trial], rate: Callable[[Trial], float], *, of: int) -> list[Trial]:
    """Return the trial with the highest rate of every ``of`` in a row.

    What other tenants of a machine take, they take from some short trials and not from all.
    """
    return [max(those[at : at + of], key=rate) for at in range(0, len(those), of)]


def per_s(trial: Trial) -> float:
    """Return the flood's requests per second."""
    return trial.flood_per_s


def by_lowest_p99(trial: Trial) -> float:
    """Return a sort key by which ``best`` picks the shortest p99."""
    return -trial.p99_s


def settle() -> None:
    """Wait until a server has served what the last trial left behind."""
    time.sleep(_SETTLE_S)
