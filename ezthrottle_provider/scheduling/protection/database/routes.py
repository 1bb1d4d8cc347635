"""What the requests of each route need of the database."""

from __future__ import annotations

from dataclasses import dataclass
from math import exp, inf, log
from typing import Final

BASELINE_REQUESTS: Final = 20
"""So many requests are enough to know what is usual on a route."""

# This is added to each time before two are compared. Statements of 3 ms instead of 1 ms are no slowdown that matters.
_NOISE_S: Final = 0.01
_MIN_VARIANCE: Final = 0.25**2
# A route's variance begins as if a few requests had shown a wide spread.
_FIRST_VARIANCE: Final = 0.7**2
_FIRST_VARIANCE_REQUESTS: Final = 2
_MEMORY_REQUESTS: Final = 200
# The weight of the latest request in the means that follow the present.
_SMOOTHING: Final = 0.2
_MAX_ROUTES: Final = 512


def on_log_scale(statements_s: float) -> float:
    return log(statements_s + _NOISE_S)


@dataclass(slots=True, eq=False, repr=False)
class RouteNeeds:
    name: str
    # The part of a connection that one running request stands for. Until that is known, it is a whole one.
    weight: float = 1.0
    latest_s: float = inf  # the mean time in statements of the latest requests, whoever has sent them
    _latest_duration_s: float = 0.0

    # What is usual, ``on_log_scale``.
    requests: int = 0
    usual: float = 0.0
    _variance: float = _FIRST_VARIANCE

    @property
    def has_ended_request(self) -> bool:
        return self.latest_s < inf

    @property
    def expected_s(self) -> float:
        """The time that a request will spend in statements; infinite if that is unknown."""
        return max(0.0, exp(self.usual) - _NOISE_S) if self.requests else self.latest_s

    @property
    def variance(self) -> float:
        return max(self._variance, _MIN_VARIANCE)

    def note_end(self, statements_s: float, duration_s: float) -> None:
        if not self.has_ended_request:
            self.latest_s = statements_s
            self._latest_duration_s = duration_s
        self.latest_s += _SMOOTHING * (statements_s - self.latest_s)
        self._latest_duration_s += _SMOOTHING * (duration_s - self._latest_duration_s)
        self.weight = min(1.0, self.latest_s / self._latest_duration_s) if self._latest_duration_s > 0.0 else 0.0

    def learn(self, logarithm: float) -> None:
        """Take a request's time, ``on_log_scale``, as usual."""
        self.requests = min(self.requests + 1, _MEMORY_REQUESTS)
        deviation = logarithm - self.usual
        self.usual += deviation / self.requests
        if self.requests > 1:
            squared = deviation * (logarithm - self.usual)
            self._variance += (squared - self._variance) / (self.requests + _FIRST_VARIANCE_REQUESTS - 1)


class NeedsByRoute(dict[str, RouteNeeds]):
    """The routes by name. Indexing creates a missing one, in place of the oldest if there are too many."""

    __slots__ = ()

    def __missing__(self, name: str) -> RouteNeeds:
        if len(self) >= _MAX_ROUTES:
            del self[next(iter(self))]
        route = self[name] = RouteNeeds(name)
        return route
