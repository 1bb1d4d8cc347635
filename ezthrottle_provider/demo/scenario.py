"""The demo's customers and acts, and what is measured in an act."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import Final, NamedTuple


class Role(NamedTuple):
    """A simulated customer."""

    name: str
    tier: str
    connections: int = 0  # each sends request after request (closed loop); 0: send ``QUIET_RPS`` on a fixed schedule


class Act(NamedTuple):
    """One phase of the demo."""

    title: str
    limiter: str  # "" (none), "shared" (one queue for all customers) or "fair"
    text: str
    time_share: float = 0.26  # of the whole demo


SLOTS: Final = 8  # the capacity of the simulated database, and the limit of the shared queue
TIERS: Final = {"free": {"weight": 1}, "pro": {"weight": 4}}
# The queue of --serve is short, so that a burst can be rejected.
MAX_QUEUE: Final = 100
# Each quiet (not flooding) customer sends at this rate, which is below the smallest fair share in the demo.
QUIET_RPS: Final = 20
# A flood may raise a quiet customer's p99 by this factor. It is high, to allow for busy machines.
MAX_SLOWDOWN: Final = 3.0

QUIET: Final = (Role("anna", "free"), Role("ben", "free"), Role("carla", "pro"))
IMPORTER: Final = Role("importer", "pro", 32)
SCRAPER: Final = Role("scraper", "free", 128)
ROLES: Final = (*QUIET, IMPORTER, SCRAPER)

BASELINE: Final = Act("Alone", "", "Prologue: only the quiet customers make requests. There is no flood.", 0.14)
NO_LIMITER: Final = Act(
    "No limiter", "", "Act 1 of 3: the scraper floods the API. All queries run at once and slow each other down."
)
SHARED: Final = Act(
    "Shared queue",
    "shared",
    f"Act 2 of 3: asyncio.Semaphore({SLOTS}). All customers wait in one queue, behind the flood.",
)
FAIR: Final = Act(
    "Fair queues", "fair", "Act 3 of 3: FairQueueMiddleware. Each customer has a queue, and they take turns by weight."
)
ACTS: Final = (BASELINE, NO_LIMITER, SHARED, FAIR)


@dataclass(slots=True)
class ActResult:
    """The measurements of one act."""

    seconds: float  # the planned duration, without the warm-up
    measured_s: float = 0.0  # the duration so far
    lag_ms: float = 0.0  # how far the load generator fell behind its schedule
    latencies_ms: defaultdict[Role, list[float]] = field(default_factory=lambda: defaultdict(list))
    served: Counter[Role] = field(default_factory=Counter)
    rejected: Counter[Role] = field(default_factory=Counter)

    def record(self, role: Role, status: int, latency_ms: float) -> None:
        """Count a request. Status 0 means no response."""
        if status == 200:
            self.served[role] += 1
        else:
            self.rejected[role] += 1
        if status in (0, 200):
            self.latencies_ms[role].append(latency_ms)

    def percentile(self, quantile: float, *roles: Role) -> float:
        """Return a percentile of the latencies of these customers, by default the quiet ones; NaN without any."""
        ordered = sorted(latency for role in roles or QUIET for latency in self.latencies_ms[role])
        return ordered[math.ceil(quantile * len(ordered)) - 1] if ordered else math.nan
