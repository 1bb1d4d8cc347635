"""The concurrency that headers announce while no limit is known: a little more than was served without a slowdown.

It works like TCP's congestion window, for clients that obey the headers. Once per *step* (a few request latencies) it
grows if it is used and no route is slower than its *baseline* (unloaded) latency: quickly at first, then slowly. On a
slowdown it is cut to below the service's capacity, so that the baseline is measured again and cannot creep up. An
unused window decays (RFC 7661).
"""

from __future__ import annotations

from collections.abc import Iterable
from math import exp, inf, log
from typing import Final

from .latency_baseline import RouteLatency
from .surges import MEMORY_S

INITIAL_WINDOW: Final = 4  # concurrent requests of all customers, as in RFC 3390; so few rarely slow a service
_SLOW_START_GROWTH: Final = 1.5  # per step: from the initial window to 100 in eight steps
_AVOIDANCE_GROWTH: Final = 1.05  # growth in a step above the threshold, so that a slowdown shows before it is large
_DECREASE: Final = 0.4  # factor; a slowdown shows at 1.5 * capacity, yet the mean window must stay below capacity
_MIN_UTILIZATION: Final = 0.5  # if less of the window is in use, the window is not the cause of a slowdown
_RECOVERY_STEPS: Final = 2  # steps without a change after a decrease, until the latencies show its effect
_MIN_SLOWDOWN: Final = log(1.2)  # latency / baseline; lower than in ``latency_baseline``, so headers react first


class AnnouncedWindow:
    """The number of concurrent requests that is announced to a customer, per unit of its weight."""

    def __init__(self, now: float) -> None:
        self.size = 0.0
        self._threshold = inf  # the size at which quick growth (slow start) ends
        self._step_began_at = now
        self._used = self._wanted = 0.0  # the peaks of running / weight and (running + 1) / weight in this step

    def observe(self, running: int, weight: float) -> None:
        """Note how many requests a customer has running."""
        self._used = max(self._used, running / weight)
        self._wanted = max(self._wanted, (running + 1) / weight)

    def update(self, now: float, step_s: float, routes: Iterable[RouteLatency]) -> None:
        """Grow or shrink the window, if a step has ended."""
        elapsed_s = now - self._step_began_at
        if elapsed_s < step_s:
            return
        self._step_began_at, decay = now, exp(-elapsed_s / MEMORY_S)
        if not any(route.is_slower(_MIN_SLOWDOWN) for route in routes):
            self._threshold /= decay  # the capacity may have grown
            slow_start = min(self._used * _SLOW_START_GROWTH, self._threshold)
            grown = max(slow_start, self._used * _AVOIDANCE_GROWTH, self._wanted)
            self.size = max(self.size * decay, grown)
        elif self._used >= _MIN_UTILIZATION * self.size:
            self.size = self._threshold = _DECREASE * self.size
            self._step_began_at += _RECOVERY_STEPS * step_s
        self._used = self._wanted = 0.0
