"""The window that the headers announce while no limit is known: a little more than was served without slowing down.

It is TCP's congestion window, for clients that obey. It grows while it is used and no route is slower than its
baseline: quickly at first, and slowly near the size at which a route last was. Then it is cut to below the capacity, so
that the baseline is measured there again and cannot creep. What is not used expires (RFC 7661).
"""

from __future__ import annotations

from collections.abc import Iterable
from math import exp, inf, log
from typing import Final

from .latency_baseline import RouteLatency
from .surges import MEMORY_S

INITIAL_WINDOW: Final = 4  # requests of all customers, as in RFC 3390: few services are slowed by so few
_SLOW_START_GROWTH: Final = 1.5  # growth in a step: from the initial window to 100 in eight
_AVOIDANCE_GROWTH: Final = 1.05  # growth in a step above the threshold, so that a slowdown shows before it is large
_DECREASE: Final = 0.4  # a slowdown shows at 1.5 times the capacity, and on average the window must stay below it
_MIN_UTILIZATION: Final = 0.5  # of the window, at least, or it is not the cause of a slowdown
_RECOVERY_STEPS: Final = 2  # after a decrease, until the latencies show it
_MIN_SLOWDOWN: Final = log(1.2)  # times the baseline; less than the adaptive limit tolerates, so that it is not needed


class AnnouncedWindow:
    """The requests that a customer is told to run at once, for each unit of its weight."""

    def __init__(self, now: float) -> None:
        self.size = 0.0
        self._threshold = inf  # where slow start ends
        self._step_began_at = now
        self._used = self._wanted = 0.0  # the highest of this step: what a customer ran, and that with one request more

    def observe(self, running: int, weight: float) -> None:
        """Note how many requests a customer has running."""
        self._used = max(self._used, running / weight)
        self._wanted = max(self._wanted, (running + 1) / weight)

    def update(self, now: float, step_s: float, routes: Iterable[RouteLatency]) -> None:
        """Follow what was served in a step, if it is over."""
        elapsed_s = now - self._step_began_at
        if elapsed_s < step_s:
            return
        self._step_began_at, expired = now, exp(-elapsed_s / MEMORY_S)
        if not any(route.is_slower(_MIN_SLOWDOWN) for route in routes):
            self._threshold /= expired  # the capacity may have grown
            grown = max(
                min(self._used * _SLOW_START_GROWTH, self._threshold), self._used * _AVOIDANCE_GROWTH, self._wanted
            )
            self.size = max(self.size * expired, grown)
        elif self._used >= _MIN_UTILIZATION * self.size:
            self.size = self._threshold = _DECREASE * self.size
            self._step_began_at += _RECOVERY_STEPS * step_s
        self._used = self._wanted = 0.0
