"""What goes wrong in a simulated cluster: pauses, crashes, and a store that is away, emptied, promoted or set back."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from math import inf
from typing import TYPE_CHECKING

from .store import Store

if TYPE_CHECKING:
    from .hosts import Host
    from .simulation import Simulation

__all__ = ["Troubles"]


class Troubles:
    """Makes the faults of a simulation's world happen, each as often as that says, until it is told to ``end``."""

    def __init__(self, simulation: Simulation) -> None:
        self._cluster = simulation
        self.active = not simulation.world.calm
        for kind, act in (
            ("pause", self.pause),
            ("crash", self._crash),
            ("down", self._go_down),
            ("flush", self._flush),
            ("failover", self._fail_over),
            ("step", self._step_clock),
        ):
            every_s = getattr(simulation.world.faults, kind + "_every_s")
            if every_s:
                simulation.at(simulation.random.expovariate(1.0 / every_s), None, self._strike, (every_s, act))

    def end(self) -> None:
        """End all faults: from now on nothing is lost, late or paused."""
        cluster = self._cluster
        self.active = False
        cluster.down_until = 0.0
        for host in cluster.hosts:
            if host.paused_until > cluster.now:
                host.paused_s -= host.paused_until - cluster.now
                host.paused_until = cluster.now
                self._resume(host)

    def _strike(self, argument: tuple[float, Callable[[], None]]) -> None:
        cluster = self._cluster
        every_s, act = argument
        if self.active:
            act()
            cluster.at(cluster.now + cluster.random.expovariate(1.0 / every_s), None, self._strike, argument)

    def pause(self, host: Host | None = None) -> None:
        """Stop a process for a while, this one or any."""
        cluster = self._cluster
        host = host or cluster.random.choice(cluster.hosts)
        if host.paused_until <= cluster.now:
            pause_s = cluster.random.choice((0.05, 0.5, 3.0, 5.0)) * cluster.random.uniform(0.5, 1.0)
            host.paused_until = cluster.now + pause_s
            host.paused_s += pause_s
            cluster.tell("%s is paused for %.3f s", host.name, pause_s)
            cluster.at(host.paused_until, None, self._resume, host)

    def _resume(self, host: Host) -> None:
        cluster = self._cluster
        if host.dead or host.paused_until > cluster.now:
            return
        cluster.tell("%s goes on", host.name)
        held_back, host.held_back = host.held_back, []
        if cluster.random.random() < 0.5:  # an answer that lies there is read, whatever the clock says
            held_back.sort(key=lambda event: event[0] != cluster._answer)
        for act, argument in held_back:
            act(argument)
        host.ticks_at = inf
        cluster.tend(host)

    def _crash(self) -> None:
        cluster = self._cluster
        host = cluster.random.choice(cluster.hosts)
        host.dead = True
        cluster.tell("%s dies with %d requests", host.name, len(host.requests))
        cluster.books.died(host, cluster.now)
        host.paused_until = 0.0
        cluster.hosts[host.index] = cluster.start_host(host.index)
        for request in host.requests:
            cluster.again(request.client, cluster.random.uniform(0.05, 0.5))
        for act, argument in host.held_back:
            if act == cluster._submit:
                cluster.again(argument.client, cluster.random.uniform(0.05, 0.5))

    def _go_down(self) -> None:
        cluster = self._cluster
        cluster.down_until = cluster.now + cluster.random.choice((0.1, 1.0, 3.0))
        cluster.tell("the store is down until %.3f", cluster.down_until)

    def _flush(self) -> None:
        cluster = self._cluster
        cluster.tell("the store is emptied")
        cluster.store.flush()
        cluster.books.applied.clear()
        cluster.books.store_lost_something(cluster.now)

    def _fail_over(self) -> None:
        """Go back to what the store was 100 ms ago, but only then."""
        cluster = self._cluster
        kept = deepcopy(cluster.store), dict(cluster.books.applied)
        cluster.at(cluster.now + 0.1, None, self._promote, kept)

    def _promote(self, kept: tuple[Store, dict[tuple[str, str], int]]) -> None:
        cluster = self._cluster
        cluster.tell("the store fails over and loses 100 ms")
        cluster.store, cluster.books.applied = kept
        cluster.books.store_lost_something(cluster.now)

    def _step_clock(self) -> None:
        cluster = self._cluster
        step_s = cluster.random.choice((-2.0, -0.5, -0.01, 0.01, 0.5, 2.0)) * cluster.random.uniform(0.5, 1.0)
        cluster.tell("the store's clock steps by %+.3f s", step_s)
        cluster.store_offset += step_s
        cluster.books.store_clock_stepped(cluster.now, step_s)
