"""Prometheus metrics of the inbound queue, named ``ezthrottle_inbound_*``. Needs the extra ``metrics``.

Counters come from events, gauges from the provider's snapshot at the time of a scrape. The number of series is limited:
only the customers with the largest recent cost have their own series, all others are ``customer="other"``, and every
other label has a limited number of values. No label contains a raw key.

*Sharing* is the sync of limits through Redis. In *shadow mode* limits are only observed, and every request runs.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterable
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Protocol

try:
    from prometheus_client import CollectorRegistry, Counter, Histogram, generate_latest
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
    from prometheus_client.exposition import CONTENT_TYPE_LATEST
    from prometheus_client.registry import Collector
except ImportError as error:
    raise ImportError(
        'ezthrottle_provider.metrics needs prometheus-client. Run: pip install "ezthrottle-provider[metrics]"'
    ) from error

from .instrumentation import (
    Abandoned,
    ConfigReloaded,
    Event,
    Finished,
    Granted,
    Hinted,
    LimiterFailed,
    Refused,
    ResolverFailed,
    SharingLost,
    SharingResumed,
    SlowReader,
    Snapshot,
)

__all__ = ["PrometheusHook", "SharingState"]

_OTHER = "other"
_OUTCOMES = ("served", "refused", "abandoned")
# The usual values of ``LimiterFailed.where`` and of ``SharingLost.reason``.
_FAILURE_STEPS = ("cost", "customer", "enter", "headers", "identify", "leave", "on_wait", "refusal")
_OUTAGE_REASONS = ("timeout", "refused", "closed", "auth", "oom", "readonly")
_WAIT_BUCKETS_S = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
_MAX_LABEL_LENGTH = 64  # characters of an untrusted label value
_MAX_LABEL_VALUES = 32  # distinct values of a label such as tier, reason, where or id
_HALF_LIFE_S = 60.0  # of a customer's recent cost, which decays exponentially; see ``_TopCustomers``
_DECAY_INTERVAL_S = 10.0  # how often the decay is applied to all candidates
_CANDIDATES_PER_SERIES = 10  # customers tracked for each one that is exported


class SharingState(Protocol):
    """The state of the Redis connection."""

    alone: bool  # in local fallback, because Redis is unavailable
    processes: int
    exchanges: int  # round trips to Redis
    calls: int  # Lua script calls; one round trip may carry several


class PrometheusHook:
    """A hook that counts events for Prometheus.

    Metrics go to ``registry`` (default: a new one, so that no others are exposed by accident). Pass
    ``snapshot=provider.snapshot`` for the gauges. Without ``sharing=provider.sharing``, the Redis state is known only
    after an outage. ``top_customers`` is the number of customers with their own series. Raises ``ValueError`` if the
    registry already has these metrics.
    """

    def __init__(
        self,
        *,
        registry: CollectorRegistry | None = None,
        snapshot: Callable[[], Snapshot] | None = None,
        sharing: Callable[[], SharingState | None] | None = None,
        top_customers: int = 20,
    ) -> None:
        self.registry = CollectorRegistry() if registry is None else registry
        self._customers = _TopCustomers(top_customers)
        self._collector = _ScrapeCollector(self._customers, sharing, snapshot)
        self._tier, self._reason, self._where, self._hint, self._outage_reason = (_BoundedLabel() for _ in range(5))

        def counter(name: str, text: str, *labels: str) -> Counter:
            return Counter(f"ezthrottle_inbound_{name}", text, labels, registry=self.registry)

        def histogram(name: str, text: str) -> Histogram:
            name = f"ezthrottle_inbound_{name}"
            return Histogram(name, text, ("tier",), buckets=_WAIT_BUCKETS_S, registry=self.registry)

        self._requests = counter("requests", "Requests by how they ended", "outcome", "tier")
        self._cost = counter("cost", "Cost charged, in the configured unit", "tier")
        self._rejected = counter("refused", "Rejected requests by the limit that they hit", "reason", "enforced")
        self._slow_readers = counter("slow_readers", "Transfers of slow clients, closed to make room", "closed")
        self._hints = counter("hints", "Warnings that a setting does not suit the deployment", "id")
        self._resolver_failures = counter("resolver_failures", "Failures of the app's identify or resolve")
        self._limiter_failures = counter("limiter_failures", "Failures of the limiter itself", "where")
        self._reloads = counter("config_reloads", "Reloads of the config", "ok")
        self._lost = counter("sharing_lost", "Times that sharing through Redis was lost", "reason")
        self._resumed = counter("sharing_resumed", "Times that sharing through Redis was resumed")
        self._outage_seconds = counter("sharing_away_seconds", "Time without Redis, added when an outage ends")
        # Create the series at zero: Prometheus detects an increase only in a series that already exists.
        for where in _FAILURE_STEPS:
            self._limiter_failures.labels(self._where(where))
        for reason in _OUTAGE_REASONS:
            self._lost.labels(self._outage_reason(reason))
        for flag in (True, False):
            self._reloads.labels(_flag(flag))
            self._slow_readers.labels(_flag(flag))
        for outcome in _OUTCOMES:
            self._requests.labels(outcome, "default")
        self._waits = histogram("wait_seconds", "How long admitted requests waited for their turn")
        self._would_wait = histogram("would_wait_seconds", "How long requests would have waited, in shadow mode")
        self.registry.register(self._collector)

    def __call__(self, event: Event, /) -> None:
        """Count ``event``."""
        match event:
            case Granted():
                waits = self._waits if event.enforced else self._would_wait
                waits.labels(self._tier(event.tier)).observe(event.wait_s)
            case Finished():
                # The cost function is user code, and one NaN would corrupt a counter permanently.
                cost = event.cost if 0 < event.cost < math.inf else 0.0
                self._requests.labels("served", self._tier(event.tier)).inc()
                self._cost.labels(self._tier(event.tier)).inc(cost)
                self._customers.count(event.customer, "served", cost=cost, at=event.at)
            case Refused():
                self._rejected.labels(self._reason(event.reason), _flag(event.enforced)).inc()
                if event.enforced:  # in shadow mode the request runs, and is counted under another outcome
                    self._requests.labels("refused", self._tier(event.tier)).inc()
                    self._customers.count(event.customer, "refused", at=event.at)
            case Abandoned():
                self._requests.labels("abandoned", self._tier(event.tier)).inc()
                self._customers.count(event.customer, "abandoned", at=event.at)
            case SlowReader():
                self._slow_readers.labels(_flag(event.closed)).inc()
            case Hinted():
                self._hints.labels(self._hint(event.id)).inc()
            case ResolverFailed():
                self._resolver_failures.inc()
            case LimiterFailed():
                self._limiter_failures.labels(self._where(event.where)).inc()
            case ConfigReloaded():
                self._reloads.labels(_flag(event.ok)).inc()
            case SharingLost():
                self._lost.labels(self._outage_reason(event.reason)).inc()
                self._collector.last_sharing = (False, event.processes)
            case SharingResumed():
                self._resumed.inc()
                self._outage_seconds.inc(max(0.0, event.away_s))
                self._collector.last_sharing = (True, event.processes)

    def render(self) -> tuple[bytes, str]:
        """Return the body and the Content-Type of a scrape, for your own ``/metrics`` route."""
        return generate_latest(self.registry), CONTENT_TYPE_LATEST


class _BoundedLabel:
    """Limits the cardinality of a label. Values beyond the limit become "other"."""

    __slots__ = ("_labels",)

    def __init__(self) -> None:
        self._labels: dict[str, str] = {}

    def __call__(self, name: str) -> str:
        label = self._labels.get(name)
        if label is None:
            if len(self._labels) >= _MAX_LABEL_VALUES:
                return _OTHER
            label = self._labels[name] = _label(name)
        return label


@dataclass(slots=True)
class _CustomerCounters:
    """The counters of one customer since it got its own series."""

    requests: dict[str, int] = field(default_factory=lambda: dict.fromkeys(_OUTCOMES, 0))
    cost: float = 0.0


class _TopCustomers:
    """Keeps counters for each of the customers with the highest recent cost, and one set for all others.

    Exponentially decayed cost is tracked for a bounded number of candidates with the Misra-Gries summary ("Finding
    repeated elements", 1982): when the table is full, the median is subtracted from every entry, and entries that reach
    zero are dropped. So a customer's cost is underestimated by at most 1/``_max_candidates`` of all recent cost, and a
    flood of one-time customers cannot evict a customer whose cost exceeds that error.

    Exported customers are replaced only during a scrape. A new series starts at zero, earlier requests stay in "other",
    and a removed series is not added to "other". So no counter decreases or jumps. Use these counters for rates; totals
    are in the metrics without a customer label.
    """

    def __init__(self, top: int) -> None:
        self._top = top
        self._max_candidates = max(top * _CANDIDATES_PER_SERIES, 1)
        self._lock = threading.Lock()
        self._exported: dict[str, _CustomerCounters] = {}
        self._other = _CustomerCounters()
        self._recent: dict[str, float] = {}
        self._recent_total = 0.0
        self._decayed_at = -math.inf

    def count(self, customer: str, outcome: str, *, at: float, cost: float = 0.0) -> None:
        customer = _label(customer)
        with self._lock:
            counters = self._exported.get(customer)
            if counters is None:
                counters = self._other
                # A customer named "other" must not create a duplicate series.
                if cost > 0 and len(self._exported) < self._top and customer != _OTHER:
                    counters = self._exported[customer] = _CustomerCounters()
            counters.requests[outcome] += 1
            counters.cost += cost
            if cost > 0:
                self._track_cost_locked(customer, cost, at)

    def scrape(self) -> dict[str, _CustomerCounters]:
        """Update the set of exported customers. Return copies of all counters, with "other" last."""
        with self._lock:
            self._update_top_locked()
            return deepcopy(self._exported | {_OTHER: self._other})

    def _track_cost_locked(self, customer: str, cost: float, at: float) -> None:
        if at - self._decayed_at >= _DECAY_INTERVAL_S:
            decay = 0.5 ** ((at - self._decayed_at) / _HALF_LIFE_S)
            self._recent = {name: value * decay for name, value in self._recent.items()}
            self._recent_total *= decay
            self._decayed_at = at
        self._recent[customer] = self._recent.get(customer, 0.0) + cost
        self._recent_total += cost
        if len(self._recent) >= 2 * self._max_candidates:
            floor = sorted(self._recent.values(), reverse=True)[self._max_candidates]
            self._recent = {name: value - floor for name, value in self._recent.items() if value > floor}

    def _update_top_locked(self) -> None:
        """Replace an exported customer only with one that costs twice as much, so that series do not flap."""
        recent = self._recent
        cheapest_first = sorted(self._exported, key=lambda name: recent.get(name, 0.0))
        others = (name for name in recent if name not in self._exported and name != _OTHER)
        for loser, winner in zip(cheapest_first, sorted(others, key=recent.__getitem__, reverse=True), strict=False):
            # Costs below the error of the summary are not compared, so one-time customers do not replace each other.
            if recent[winner] < max(2 * recent.get(loser, 0.0), self._recent_total / self._max_candidates):
                break
            del self._exported[loser]
            self._exported[winner] = _CustomerCounters()


@dataclass(eq=False)
class _ScrapeCollector(Collector):
    customers: _TopCustomers
    sharing: Callable[[], SharingState | None] | None
    snapshot: Callable[[], Snapshot] | None
    last_sharing: tuple[bool, int] | None = None  # (is connected, processes) from the last event, without ``sharing``

    def describe(self) -> Iterable[Metric]:
        """List the metrics, so that registration detects duplicates without taking a snapshot."""
        return (*_customer_counters({}), *_gauges(None, ()), *self._sharing_metrics(describe=True))

    def collect(self) -> Iterable[Metric]:
        by_customer = self.customers.scrape()
        yield from _customer_counters(by_customer)
        yield from self._sharing_metrics()
        if self.snapshot is not None:
            yield from _gauges(self.snapshot(), by_customer)

    def _sharing_metrics(self, *, describe: bool = False) -> Iterable[Metric]:
        """Yield the known metrics of the Redis connection. With ``describe`` (for registration), yield all of them."""
        state = self.sharing() if self.sharing is not None and not describe else None
        values = self.last_sharing if state is None else (not state.alone, state.processes)
        if values is not None or describe:
            name = "ezthrottle_inbound_sharing"
            is_connected, processes = values or (None, None)
            yield GaugeMetricFamily(name, "1 while shared through Redis, 0 in local fallback", is_connected)
            yield GaugeMetricFamily(f"{name}_processes", "Last known number of processes that share Redis", processes)
        if state is not None or describe:
            text = "Round trips to Redis"
            yield CounterMetricFamily("ezthrottle_inbound_exchanges", text, None if state is None else state.exchanges)
            text = "Lua script calls sent to Redis"
            yield CounterMetricFamily("ezthrottle_inbound_script_calls", text, None if state is None else state.calls)


def _customer_counters(by_customer: dict[str, _CustomerCounters]) -> tuple[Metric, ...]:
    requests = CounterMetricFamily(
        "ezthrottle_inbound_customer_requests",
        "Requests of each top customer by recent cost, counted from when it entered the top",
        labels=("customer", "outcome"),
    )
    cost = CounterMetricFamily(
        "ezthrottle_inbound_customer_cost",
        "Cost of each top customer by recent cost, counted from when it entered the top",
        labels=("customer",),
    )
    for name, counters in by_customer.items():
        for outcome, count in counters.requests.items():
            requests.add_metric((name, outcome), count)
        cost.add_metric((name,), counters.cost)
    return requests, cost


def _gauges(snapshot: Snapshot | None, exported: Iterable[str]) -> tuple[Metric, ...]:
    families: list[Metric] = []

    def gauge(name: str, text: str, *labels: str) -> GaugeMetricFamily:
        families.append(family := GaugeMetricFamily(f"ezthrottle_inbound_{name}", text, labels=labels))
        return family

    slots = gauge("slots", "Requests that may run at once; +Inf: no fixed or adaptive limit applies", "pool")
    capacity = gauge("capacity", "Estimated number of requests that the service can handle at once", "pool")
    reason = gauge("slots_reason", "Always 1; labels explain the adaptive limit", "pool", "reason", "bottleneck")
    in_flight = gauge("in_flight", "Requests that run now", "pool")
    waiting = gauge("waiting", "Requests that wait for their turn", "pool")
    oldest = gauge("oldest_wait_seconds", "For how long the oldest waiting request has waited")
    would_wait = gauge("would_wait", "Requests that would wait, if limits were enforced", "pool")
    streams = gauge("streams", "Open streams and WebSockets", "pool")
    customer_in_flight = gauge("customer_in_flight", "Requests of a customer that run now", "customer")
    customer_waiting = gauge("customer_waiting", "Requests of a customer that wait for their turn", "customer")
    running_by_customer = dict.fromkeys(exported, 0)
    waiting_by_customer = dict.fromkeys(exported, 0)
    for pool in snapshot.pools if snapshot is not None else ():
        pool_label = (_label(pool.name),)
        # An automatic pool has no fixed concurrency limit, and an adaptive one only while ``capacity`` is set.
        slots.add_metric(pool_label, math.inf if pool.automatic and pool.capacity is None else pool.slots)
        if pool.capacity is not None:
            capacity.add_metric(pool_label, pool.capacity)
        if pool.reason:
            reason.add_metric((*pool_label, pool.reason, pool.bottleneck), 1)  # ``bottleneck`` is always ""
        in_flight.add_metric(pool_label, pool.in_flight)
        waiting.add_metric(pool_label, pool.waiting)
        would_wait.add_metric(pool_label, pool.would_wait)
        streams.add_metric(pool_label, pool.streams)
        # "other" is the remainder of the totals, because a snapshot may omit customers.
        running_by_customer[_OTHER] += pool.in_flight
        waiting_by_customer[_OTHER] += pool.waiting
        for customer in pool.customers:
            label = _label(customer.customer)
            if label != _OTHER and label in running_by_customer:
                running_by_customer[label] += customer.in_flight
                running_by_customer[_OTHER] -= customer.in_flight
                waiting_by_customer[label] += customer.waiting
                waiting_by_customer[_OTHER] -= customer.waiting
    for name, running in running_by_customer.items():
        customer_in_flight.add_metric((name,), running)
        customer_waiting.add_metric((name,), waiting_by_customer[name])
    if snapshot is not None:
        oldest.add_metric((), snapshot.oldest_s)
    return tuple(families)


def _label(name: str) -> str:
    """Truncate and escape a label value. A lone surrogate or a NUL would break the whole scrape."""
    name = name[:_MAX_LABEL_LENGTH]
    return name if name.isprintable() else name.encode("unicode_escape").decode("ascii")


def _flag(value: bool) -> str:
    return "true" if value else "false"
