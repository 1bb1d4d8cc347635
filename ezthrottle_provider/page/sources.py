"""What the page shows: one value for each view, from the provider of this process."""

from __future__ import annotations

import os
import socket
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

from .analysis import refusals
from .moments import CustomerMoment, Finding, Moment
from .pauses import give_way

if TYPE_CHECKING:
    from ezthrottle_provider.inbound.provider import Provider
    from ezthrottle_provider.instrumentation import Refused
    from ezthrottle_provider.outbound.jobs.results import DestinationStatus
    from ezthrottle_provider.sharing.overview import ProcessRow

    from .history import ChartPoint

__all__ = ["CustomerDetails", "CustomerView", "FoundLimit", "Operator", "ProviderSource", "Source", "View"]

_USE_S: Final = 10.0  # over which the use of the slots is averaged


@dataclass(frozen=True, slots=True)
class FoundLimit:
    """Where no number of slots is set: about so many requests run at once in a pool, and what was measured."""

    pool: str
    slots: int
    evidence: str


@dataclass(frozen=True, slots=True, kw_only=True)
class CustomerView:
    """A customer in one pool. ``use`` and ``share`` are parts (0..1) of its slots; ``refused`` counts one minute.

    Where no number of slots is set, ``use`` is a part of the requests that run.
    """

    customer: str
    pool: str
    state: CustomerMoment
    use: float
    refused: int


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """All that the first screen shows. ``place`` names the process, or the Redis that processes share.

    ``slots`` is None where their number is not set; ``limits`` are those that were found.
    """

    place: str
    findings: tuple[Finding, ...]
    slots: int | None
    running: int
    waiting: int
    oldest_s: float
    refused: int
    chart: Sequence[ChartPoint]
    customers: Sequence[CustomerView]
    omitted: int
    now: float
    processes: Sequence[ProcessRow] = ()
    destinations: Mapping[str, DestinationStatus] | None = None
    enforce: bool = True
    limits: Sequence[FoundLimit] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class CustomerDetails:
    """One customer: where it stands, what its headers told it last, and its latest refusals."""

    customer: str
    pools: Sequence[CustomerView]
    told_rps: float | None
    told_max_concurrent: int | None
    routes: Mapping[str, float]
    timed: bool
    refusals: Sequence[Refused]
    now: float


class Source(Protocol):
    """Returns what the page shows. May block for a moment."""

    def look(self) -> View: ...
    def customer(self, name: str) -> CustomerDetails | None: ...


class Operator(Protocol):
    """Changes what customers may do: a provider, or all processes that share one Redis."""

    @property
    def paused(self) -> frozenset[str]: ...
    @property
    def is_off(self) -> bool: ...
    def off(self) -> object: ...
    def on(self) -> object: ...
    def pause(self, customer: str) -> None: ...
    def resume(self, customer: str) -> None: ...
    def limit(self, customer: str, **limits: float | None) -> None: ...


class ProviderSource:
    """The provider of this process."""

    def __init__(self, provider: Provider) -> None:
        self._provider = provider
        self._place = f"process {os.getpid()} on {socket.gethostname()}"

    def look(self) -> View:
        """Return the present state; at most once a second a new reading is taken for it."""
        monitor = self._provider.monitor
        monitor.read()
        moments = monitor.moments()
        now = moments[-1]
        refused = refusals(moments)
        pools = now.pools.values()
        return View(
            place=self._place,
            findings=monitor.findings,
            slots=None if any(pool.automatic for pool in pools) else sum(pool.slots for pool in pools),
            running=now.running,
            waiting=now.waiting,
            oldest_s=now.oldest_s,
            refused=refused.total(),
            chart=monitor.chart(),
            customers=_customers(moments, refused),
            omitted=sum(pool.omitted for pool in now.pools.values()),
            now=now.at,
            destinations=now.destinations or None,
            enforce=now.enforce,
            limits=[FoundLimit(name, pool.slots, pool.evidence) for name, pool in now.pools.items() if pool.evidence],
        )

    def customer(self, name: str) -> CustomerDetails | None:
        """Return the details of a customer; None if it is not known."""
        provider = self._provider
        monitor = provider.monitor
        monitor.read()
        latest = [event for event in monitor.refusals.copy() if name in (event.customer, event.key)]
        moments = monitor.moments()
        rows = [row for row in _customers(moments, refusals(moments)) if row.customer == name]
        told: tuple[float | None, int | None] = (None, None)
        routes: dict[str, float] = {}
        known = False
        with provider.gate.lock:
            for pool in provider.gate.scheduler.pools.values():
                for ring in pool.rings:
                    flow = ring.children.get(name)
                    if flow is None:
                        continue
                    known = True
                    if flow.context is not None:
                        told = (flow.context.rps, flow.context.max_concurrent)
                    if flow.profile is not None and flow.profile.routes:
                        routes.update(flow.profile.routes)
        if not known and not latest:
            return None
        return CustomerDetails(
            customer=name,
            pools=rows,
            told_rps=told[0],
            told_max_concurrent=told[1],
            routes=dict(sorted(routes.items(), key=lambda row: -row[1])),
            timed=provider.config.cost == "seconds",
            refusals=latest[::-1][:20],
            now=provider.gate.clock(),
        )


def _customers(moments: Sequence[Moment], refused: Mapping[str, int]) -> list[CustomerView]:
    """Return the customers by their use of the slots, then by their waiting requests."""
    refused = Counter(refused)
    now = moments[-1]
    recent = [moment for moment in moments[-20:] if now.at - moment.at < _USE_S]
    rows = []
    for name, pool in now.pools.items():
        pools = [moment.pools[name] for moment in recent if name in moment.pools]
        past = [one.customers for one in pools]
        whole = sum(one.running if pool.automatic else pool.slots for one in pools) or 1
        for customer, state in pool.customers.items():
            give_way()
            use = min(1.0, sum(one[customer].running for one in past if customer in one) / whole)
            if use or state.waiting or refused[customer]:
                rows.append(
                    CustomerView(customer=customer, pool=name, state=state, use=use, refused=refused.pop(customer, 0))
                )
    rows += [
        CustomerView(customer=customer, pool="", state=CustomerMoment(share=0.0), use=0.0, refused=number)
        for customer, number in refused.most_common(20)
    ]
    return sorted(rows, key=lambda row: (-row.use - row.state.waiting / max(1, now.waiting), -row.refused))
