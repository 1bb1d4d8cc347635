"""Sources of requests: closed-loop clients with threads, and open-loop streams that do not wait for responses."""

from dataclasses import dataclass
from math import inf

from testsupport.simulation.traffic import Draw, constant, either, exponential, lognormal, uniform

__all__ = ["Client", "Draw", "Source", "Stream", "constant", "either", "exponential", "lognormal", "uniform"]

_ONE = constant(1.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """What all sources have in common. Times are in seconds; ``service`` is a request's time without contention."""

    customer: str
    service: Draw
    width: Draw = _ONE  # units charged per second of service
    price: Draw | None = None  # reported at the end, in place of the measured cost
    weight: float = 1.0
    rps: float | None = None
    max_concurrent: int | None = None
    verified: bool = True
    keys: int = 1
    fresh_keys: bool = False  # another key with each request
    start_s: float = 0.0
    stop_s: float = inf


@dataclass(frozen=True, slots=True, kw_only=True)
class Client(Source):
    """A closed loop: each thread sends, waits for the response, thinks, and sends again.

    A rejected thread comes back after ``retry_s``.
    """

    threads: int
    think: Draw | None = None
    retry_s: float = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Stream(Source):
    """An open loop: a Poisson process of ``rate`` requests per second while it is on, nothing while it is off."""

    rate: float
    on_s: float = inf
    off_s: float = 0.0
    batch: int = 1  # requests that arrive together

    def clock(self, active_s: float) -> float:
        """Turn time spent on into time of day."""
        if self.on_s == inf:
            return self.start_s + active_s
        phases = int(active_s // self.on_s)
        return self.start_s + phases * (self.on_s + self.off_s) + active_s - phases * self.on_s
