"""Finds a flood that has become usual, because it began at night or grew slowly.

No comparison with the recent past shows such a flood. An *experiment* does: for a moment, the largest customers (the
*suspects*) may run only a quarter as many requests. If requests then get faster, the service was saturated.

1. An experiment needs a reason, since it delays the suspects (``Suspicion``), and other customers who would gain.
2. It begins at a round time of the wall clock, so that all workers cut together.
3. It delays only the suspects, and rejects nothing. A futile one changes nothing but the time until the next.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from math import exp, inf, log, sqrt
from statistics import fmean
from typing import Final

import msgspec

from .latency_baseline import BASELINE_REQUESTS, LogMean, RouteLatency

_MAX_SUSPECTS: Final = 3
_SUSPECT_RUNNING: Final = 6.0  # in all workers together; a browser has six connections
_MIN_SUSPECT_RUNNING: Final = 3.0  # in one worker
_SUSPECT_SHARE: Final = 0.3  # of the running requests, for all suspects together
_PEER_FRACTION: Final = 0.4  # a customer with this part of the largest one's requests is a suspect too

_SUSPICIOUS_SLOWDOWN: Final = log(2.0)
_SUSPICIOUS_GROWTH: Final = 1.05
# Most slowdowns that have other causes end sooner.
_LASTING_S: Final = 40.0
_FIRST_PERIOD_S: Final = 8.0
_BACKOFF: Final = 4.0
_MAX_PERIOD_S: Final = 512.0
# After a futile experiment, the pause is at least this many times its length.
_REST_FACTOR: Final = 10.0
_PRESENT_S: Final = 10.0
# Others who are this much faster than the suspects do not wait behind them.
_MAX_LATENCY_RATIO: Final = log(10.0)
_MAX_RATIO_ON_ROUTE: Final = log(2.5)

_CUT_FRACTION: Final = 0.25
_MIN_GAIN: Final = log(1.4)
# A gain between this and _MIN_GAIN may still grow, as the queue in the service drains.
_NO_GAIN: Final = log(1.1)
# A proof needs this many standard errors, because the test is repeated at each tick.
_PROOF_ERRORS: Final = 3.0
_MIN_SAMPLES: Final = 8
_MIN_GROUP_SAMPLES: Final = 3
_MAX_SAMPLES: Final = 128
_MAX_LATENCIES: Final = 6.0  # the longest experiment, in the suspects' latencies
# The other customers need time to send some requests.
_MIN_LENGTH_S: Final = 3.0
_MAX_LENGTH_S: Final = 30.0


class Measurement(msgspec.Struct, frozen=True):
    """A finished request."""

    customer: str
    route: RouteLatency
    began_at: float
    latency: float  # the logarithm


class ExperimentResult(enum.Enum):
    UNDECIDED = 0
    FLOOD = 1
    FUTILE = 2


class Experiment:
    """One cut of the suspects' concurrency. ``suspects`` has the number of running requests of each."""

    def __init__(self, now: float, suspects: Mapping[str, int], running: int, before: Sequence[Measurement]) -> None:
        self.began_at = now
        self.caps = {name: max(1, round(_CUT_FRACTION * number)) for name, number in suspects.items()}
        self.running_before = running
        self.result = ExperimentResult.UNDECIDED
        self.gain = 0.0  # the logarithm of the latency before ÷ during the cut
        self._measurements: list[Measurement] = []  # of the current round
        self._proof: list[Measurement] = []  # of the latest round that has shown a gain
        self.routes = {one.route for one in before}
        self._effective_at = inf  # when a suspect could first start a request again

        own = [one.latency for one in before if one.customer in suspects]
        self.latency_before = fmean(own)
        longest_s = _MAX_LATENCIES * fmean(exp(latency) for latency in own)
        self._ends_at = now + min(_MAX_LENGTH_S, max(_MIN_LENGTH_S, longest_s))
        self._means_before = _means_by_kind(before, suspects)
        self._deviation = _deviation(self._gains_of(before))
        self._count_before = len(before)

    def holds_back(self, now: float, customer: str, running: int) -> bool:
        cap = self.caps.get(customer)
        if cap is None or self.result is not ExperimentResult.UNDECIDED:
            return False
        if running < cap:
            self._effective_at = min(self._effective_at, now)
        return running >= cap

    def record(self, measurement: Measurement) -> None:
        # The suspects must leave room for the others' rare requests.
        room = _MAX_SAMPLES if measurement.customer in self.caps else 2 * _MAX_SAMPLES
        if measurement.began_at >= self._effective_at and len(self._measurements) < room:
            self._measurements.append(measurement)

    def judge(self, now: float, unfinished: Iterable[float]) -> None:
        """Set the ``result``, if it is clear by now. ``unfinished``: when the running requests began."""
        # The quickest requests finish first. Only those count that began before any that still runs.
        complete_until = min((at for at in unfinished if at >= self._effective_at), default=now)
        complete = [one for one in self._measurements if one.began_at < complete_until]
        gains = self._gains_of(complete)

        if len(gains) >= _MIN_SAMPLES:
            gain = fmean(gains)
            # A few requests may be alike by chance.
            deviation = max(self._deviation, _deviation(gains))
            error = deviation * sqrt(1 / len(gains) + 1 / self._count_before)
            if gain >= _PROOF_ERRORS * error and self._do_all_gain(complete):
                self._end_round(now, gain, complete)
            elif gain < _NO_GAIN and gain + error < _MIN_GAIN:
                self.result = ExperimentResult.FUTILE
        if now >= self._ends_at and not self._is_promising(now):
            self.stop()

    def _is_promising(self, now: float) -> bool:
        """Return whether only more requests are missing for a proof. Suspects that get faster lose little meanwhile."""
        if self._proof or now - self.began_at >= _MAX_LENGTH_S:
            return False
        own = self._gains_of(one for one in self._measurements if one.customer in self.caps)
        return bool(own) and fmean(own) >= _SUSPICIOUS_SLOWDOWN

    def stop(self) -> None:
        """End the experiment with what it has shown so far."""
        if self.result is not ExperimentResult.UNDECIDED:
            return
        # A round ends as soon as it shows a gain, so the gain may be chance.
        later = self._gains_of(self._measurements)
        is_refuted = len(later) >= _MIN_SAMPLES and fmean(later) < _MIN_GAIN
        self.result = ExperimentResult.FLOOD if self._proof and not is_refuted else ExperimentResult.FUTILE

    def _end_round(self, now: float, gain: float, proof: list[Measurement]) -> None:
        """Measure again, unless the gain has stopped growing: the queue in the service may still have been draining."""
        if gain < self.gain + _MIN_GAIN / 2:
            self.result = ExperimentResult.FLOOD
        self.gain = gain
        self._proof = proof
        self._measurements = []
        self._effective_at = now

    def baselines(self, concurrency: float) -> dict[RouteLatency, LogMean]:
        """Return the latency during the cut of each route that has become faster."""
        baselines = {}
        for route in self.routes:
            measured = [one for one in self._proof if one.route is route]
            if fmean(self._gains_of(measured) or [0.0]) >= _MIN_GAIN:
                weight = float(min(len(measured), BASELINE_REQUESTS))
                baselines[route] = LogMean(weight, fmean(one.latency for one in measured), concurrency)
        return baselines

    def _do_all_gain(self, measurements: Sequence[Measurement]) -> bool:
        """Return whether suspects and others have both become faster, so that they were waiting for the same thing."""
        own = self._gains_of([one for one in measurements if one.customer in self.caps])
        if len(own) < _MIN_GROUP_SAMPLES or fmean(own) < _MIN_GAIN:
            return False
        # Others may also use routes that have nothing to do with the flood.
        for route in self.routes:
            others = self._gains_of(one for one in measurements if one.route is route and one.customer not in self.caps)
            if len(others) >= _MIN_GROUP_SAMPLES and fmean(others) >= _MIN_GAIN:
                return True
        return False

    def _gains_of(self, measurements: Iterable[Measurement]) -> list[float]:
        """Compare each request with earlier ones of its kind, because the cut changes the mix of requests."""
        gains = []
        for one in measurements:
            before = self._means_before.get((one.route, one.customer in self.caps))
            if before is not None:
                gains.append(before - one.latency)
        return gains


class Suspicion:
    """Decides when an experiment is due: a route has long been much slower than it once was, and serves more."""

    def __init__(self) -> None:
        self.has_reason = False
        self.latest: deque[Measurement] = deque(maxlen=_MAX_SAMPLES)  # kept while there is a reason
        self._suspected_s = 0.0
        self._period_s = _FIRST_PERIOD_S
        self._rests_until = -inf

    def update(self, elapsed_s: float, routes: Collection[RouteLatency]) -> None:
        """Look for a reason."""
        for route in routes:
            route.remember_best()
        if any(_is_suspicious(route) for route in routes):
            self._suspected_s = min(self._suspected_s + elapsed_s, 1.25 * _LASTING_S)
        else:
            self._suspected_s = max(self._suspected_s - elapsed_s, 0.0)
        if not self._suspected_s:
            self._period_s = _FIRST_PERIOD_S

        self.has_reason = self._suspected_s >= _LASTING_S
        if not self.has_reason:
            self.latest.clear()

    def is_due(self, now: float, elapsed_s: float, epoch_s: float) -> bool:
        is_round_time = (now + epoch_s) % self._period_s < elapsed_s
        return self.has_reason and now >= self._rests_until and is_round_time

    def begin(self, now: float, running: Mapping[str, int], processes: int) -> Experiment | None:
        """Return an experiment, if there are suspects and others who may be waiting behind them."""
        suspects = _find_suspects(running, processes)
        if not suspects:
            return None

        own = [one.latency for one in self.latest if one.customer in suspects]
        others = [one for one in self.latest if one.customer not in suspects]
        if len(own) < _MIN_SAMPLES or not others:
            return None
        has_left = now - others[-1].began_at - exp(others[-1].latency) > _PRESENT_S
        if has_left or fmean(own) - fmean(one.latency for one in others) > _MAX_LATENCY_RATIO:
            return None
        if _are_slower_by_themselves(self.latest, suspects):
            return None
        return Experiment(now, suspects, sum(running.values()), tuple(self.latest))

    def end(self, now: float, experiment: Experiment) -> None:
        self._rests_until = now
        self.latest.clear()
        if experiment.result is ExperimentResult.FUTILE:
            self._rests_until += _REST_FACTOR * (now - experiment.began_at)
            self._period_s = min(self._period_s * _BACKOFF, _MAX_PERIOD_S)
        else:
            self._suspected_s = 0.0


def may_be_flooded(route: RouteLatency) -> bool:
    """Return whether requests on this route can make their customer a suspect."""
    return route.best is None or _is_suspicious(route)


def _is_suspicious(route: RouteLatency) -> bool:
    if route.best is None or not route.is_measured:
        return False
    slowdown = route.recent.latency - route.best.latency
    # A service that has merely become slower serves no more requests than before.
    return slowdown > _SUSPICIOUS_SLOWDOWN and route.rate > _SUSPICIOUS_GROWTH * route.rate_at_best


def _are_slower_by_themselves(measurements: Iterable[Measurement], suspects: Collection[str]) -> bool:
    """Return whether the suspects take far longer than others on the same routes: they make other kinds of calls."""
    means = _means_by_kind(measurements, suspects)
    shared = [route for route, is_suspect in means if is_suspect and (route, False) in means]
    return bool(shared) and all(means[route, True] - means[route, False] > _MAX_RATIO_ON_ROUTE for route in shared)


def _means_by_kind(
    measurements: Iterable[Measurement], suspects: Collection[str]
) -> dict[tuple[RouteLatency, bool], float]:
    """Return the mean latency for each (route, whether the customer is a suspect)."""
    latencies: dict[tuple[RouteLatency, bool], list[float]] = {}
    for one in measurements:
        latencies.setdefault((one.route, one.customer in suspects), []).append(one.latency)
    return {kind: fmean(values) for kind, values in latencies.items()}


def _deviation(values: Sequence[float]) -> float:
    mean = fmean(values)
    return sqrt(fmean((value - mean) ** 2 for value in values))


def _find_suspects(running: Mapping[str, int], processes: int) -> dict[str, int]:
    largest = sorted(running, key=lambda name: running[name], reverse=True)[:_MAX_SUSPECTS]
    peer_running = _PEER_FRACTION * max(running.values(), default=0)
    least = max(_MIN_SUSPECT_RUNNING, _SUSPECT_RUNNING / processes, peer_running)
    suspects = {name: running[name] for name in largest if running[name] >= least}

    has_large_share = sum(suspects.values()) >= _SUSPECT_SHARE * sum(running.values())
    return suspects if has_large_share else {}
