"""A service in virtual time: clients, a real provider, and handlers with a configurable latency."""

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from random import Random
from typing import Any

from ezthrottle_provider import Provider
from ezthrottle_provider.inbound.middleware import limit_checks
from ezthrottle_provider.inbound.middleware.metering import Meter
from ezthrottle_provider.ledger.patience import Patience
from ezthrottle_provider.loops.steps import run_blocking
from ezthrottle_provider.monitor.samples import Finding
from ezthrottle_provider.scheduling import Caller, Limits, State, Ticket
from ezthrottle_provider.testing import FakeClock

Service = Callable[[str, int], float]
"""Returns the latency in seconds for a route and a number of running requests."""

TICK_S = 0.25


class MonitorSimulation:
    """Clients send requests to a provider. ``run`` advances the time, and ``findings`` has the monitor's status."""

    def __init__(self, *, slots: int | None = 8, seed: int = 1, **options: Any) -> None:
        self.clock = FakeClock(1000.0)
        self.provider = Provider(
            clock=self.clock, max_concurrent=slots, trust_keys=True, **{"max_wait": 30.0, **options}
        )
        self.service: Service = lambda route, running: 0.05
        self.status: Callable[[str, str], int] = lambda route, customer: 200
        self.random = Random(seed)
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = count()
        self._callers: dict[str, Caller] = {}
        self._stopped: set[str] = set()
        self._running = 0
        self._tick()

    @property
    def findings(self) -> tuple[Finding, ...]:
        return self.provider.runtime.monitor.findings

    def run(self, seconds: float) -> None:
        until = self.clock() + seconds
        while self._events and self._events[0][0] <= until:
            at, _, event = heappop(self._events)
            self.clock.advance(max(0.0, at - self.clock()))
            event()
        self.clock.advance(until - self.clock())

    def client(self, name: str, *, pause_s: float, connections: int = 1, route: str = "/a", **limits: Any) -> None:
        """Start a customer's requests on some connections, each with a pause after each response."""
        caller = self._callers.get(name)
        # A customer has one caller, as in a real service, because the scheduler keeps its flow there.
        if caller is None:
            caller = self._callers[name] = (
                Caller(name, name, False, Limits(), tier="unverified")
                if name.startswith("ip:")
                else Caller("id:" + name, name, True, Limits(), tier="default")
            )
        for key, value in limits.items():
            setattr(caller.limits, key, value)
        for _ in range(connections):
            self._later(self.random.random() * pause_s, lambda: self._call(caller, route, pause_s))

    def leave(self, name: str) -> None:
        """Stop a customer's requests."""
        self._stopped.add(name)

    def _later(self, seconds: float, event: Callable[[], None]) -> None:
        heappush(self._events, (self.clock() + seconds, next(self._order), event))

    def _tick(self) -> None:
        self.provider.runtime.gate.ticks.tick()
        self._later(TICK_S, self._tick)

    def _call(self, caller: Caller, route: str, pause_s: float) -> None:
        if caller.key in self._stopped:
            return
        provider = self.provider
        again_s = pause_s * self.random.uniform(0.5, 1.5) + 0.001

        def again() -> None:
            self._call(caller, route, pause_s)

        policy = provider.runtime.current.policies["GET", route, ""]
        scope = {"method": "POST", "headers": []}
        rejection = (
            limit_checks.check_pause(provider.runtime, caller, policy)
            or Meter(provider.runtime, scope, policy, caller).check()
        )
        if rejection is not None:
            self._later(max(0.2, again_s), again)
            return
        ticket = provider.runtime.gate.acquire(self.clock(), caller, policy)

        def settled() -> bool:
            if ticket.state is State.GRANTED:
                ticket.context.charges = charges = provider.runtime.accounting.quotas.find(caller, policy.quota, policy)
                run_blocking(provider.runtime.accounting.quotas.charge(charges, Patience()))
                self._serve(ticket, route, lambda: self._later(again_s, again))
            else:
                limit_checks.reject_queued(provider.runtime, ticket)
                self._later(max(0.2, again_s), again)
            return True

        if ticket.state is State.WAITING:
            ticket.waker = settled
        else:
            settled()

    def _serve(self, ticket: Ticket, route: str, then: Callable[[], None]) -> None:
        self._running += 1

        def end() -> None:
            self._running -= 1
            ticket.waker = None
            if (status := self.status(route, ticket.caller.key)) >= 400:
                self.provider.runtime.monitor.counts.record_error_response(ticket, status)
            self.provider.runtime.gate.release(ticket)
            then()

        self._later(self.service(route, self._running) * self.random.uniform(0.8, 1.2), end)
