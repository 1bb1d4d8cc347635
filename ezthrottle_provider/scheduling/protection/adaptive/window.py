"""The *window*: how many requests may run on the routes that a flood has slowed down.

By Little's law, capacity = concurrency / slowdown. Each step moves the window towards a little more than that. A
decrease that does not lower the latency is undone: the service itself has become slower.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import exp, inf, log
from typing import Final

import msgspec

from .latency_baseline import BASELINE_REQUESTS, MIN_SLOWDOWN, LogMean, RouteLatency
from .probes import STEP_LATENCIES

GAIN: Final = 1.2
"""The window divided by the capacity, so that the service always has work."""

OVERDRAFT_FACTOR: Final = 2.0
"""A customer with nothing running is admitted until this many times the window is in use."""

CONFIRM_AFTER_S: Final = 4.0
"""A window causes rejections only once it is this old. A short burst merely queues."""

# One step changes the window by at most this factor, since a measurement may be noise.
_MAX_CHANGE: Final = 1.5
# A cut of the concurrency by this much is futile if the latency has not fallen.
_FUTILE_CUT: Final = log(2.3)


class Slowdown(msgspec.Struct, frozen=True):
    """The measurements that have led to a window."""

    loaded: LogMean
    unloaded: LogMean


def fits_window(route: RouteLatency, size: float) -> bool:
    """Return whether a route's usual requests would find room in a window that was sized for other routes.

    If not, they are more than the bottleneck can work on, so they mostly wait for something else, such as an upstream.
    """
    # A victim's requests have piled up by as much as they have slowed down.
    unloaded = (route.running - route.excess) / exp(max(0.0, route.slowdown))
    return unloaded <= OVERDRAFT_FACTOR * size


class ConcurrencyWindow:
    """One period of limiting. Its ``size`` is infinite once that has ended."""

    def __init__(self, since: float, evidence: Slowdown) -> None:
        self.size = inf
        self.open_fraction = 1.0  # less during a probe
        self.since = since
        self.evidence = evidence
        self.first_part = 1.0  # the part of all running requests that its routes had when it was set
        self.has_delayed = False  # whether a request had to wait in this step
        # The highest logarithms since the latency last fell.
        self._peak_slowdown = 0.0
        self._peak_concurrency = 0.0

    def is_draining(self, running: int) -> bool:
        """Return whether more requests run than this window would ever have let in."""
        return running > OVERDRAFT_FACTOR * self.size + 1

    def next_size(self, now: float, routes: Sequence[RouteLatency], usual_running: float) -> float:
        """Return the size that fits the route of lowest capacity. After a futile decrease, reset the baselines."""
        worst = min(routes, key=lambda route: route.capacity)
        self._track_peak(worst)

        # A cut cannot be judged before it has taken effect.
        if self.is_draining(sum(route.running for route in routes)):
            return self.size
        before_cut = self._peak_concurrency
        if self._has_service_slowed(now, worst, usual_running):
            before_cut = max(before_cut, self.evidence.loaded.concurrency)
        if worst.recent.concurrency >= before_cut - _FUTILE_CUT:
            return max(self.size / _MAX_CHANGE, min(GAIN * worst.capacity, self.size * _MAX_CHANGE))

        for route in routes:
            if route.is_slower():
                route.baseline = replace(route.recent, weight=min(route.baseline.weight, BASELINE_REQUESTS))
        return exp(before_cut)

    def _track_peak(self, route: RouteLatency) -> None:
        has_recovered = not route.is_slower() or route.slowdown < self._peak_slowdown - MIN_SLOWDOWN
        if has_recovered:
            self._peak_slowdown = 0.0
            self._peak_concurrency = 0.0
        self._peak_slowdown = max(self._peak_slowdown, route.slowdown)
        self._peak_concurrency = max(self._peak_concurrency, route.recent.concurrency)

    def _has_service_slowed(self, now: float, route: RouteLatency, usual_running: float) -> bool:
        """Return whether the first window did not help, and the usual load alone fills the service.

        The peak misses this: the slowest old requests finish last and raise it, so later ones look like a recovery.
        """
        loaded = self.evidence.loaded
        is_new = now - self.since < CONFIRM_AFTER_S + STEP_LATENCIES * exp(loaded.latency)
        is_still_slow = route.recent.latency > loaded.latency - MIN_SLOWDOWN
        return is_new and is_still_slow and route.capacity < GAIN * usual_running
