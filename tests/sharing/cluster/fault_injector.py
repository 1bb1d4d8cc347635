"""Fault injection: paused and crashed processes, and a store that is down, flushed, failed over or set back."""

from collections.abc import Callable
from copy import deepcopy
from math import inf
from typing import TYPE_CHECKING

from .scenarios import ONLY_FLUSHES
from .store import Store

if TYPE_CHECKING:
    from .hosts import Host

__all__ = ["FaultInjector"]

_MET_S = 1.5  # by then, each process that starts with the simulation has heard of the others


class FaultInjector:
    """Injects the faults of a scenario at their mean intervals, until ``end`` is called."""

    def __init__(self, simulation) -> None:
        self._cluster = simulation
        self.active = not simulation.scenario.is_fault_free
        for kind, act in (
            ("pause", self.pause),
            ("crash", self._crash),
            ("down", self._go_down),
            ("flush", self._flush),
            ("failover", self._fail_over),
            ("step", self._step_clock),
        ):
            every_s = getattr(simulation.scenario.faults, kind + "_every_s")
            if every_s:
                simulation.at(simulation.random.expovariate(1.0 / every_s), None, self._inject, (every_s, act))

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

    def _inject(self, argument: tuple[float, Callable[[], None]]) -> None:
        cluster = self._cluster
        every_s, act = argument
        if self.active:
            act()
            cluster.at(cluster.now + cluster.random.expovariate(1.0 / every_s), None, self._inject, argument)

    def pause(self, host: Host | None = None) -> None:
        """Stop a process for a while, this one or any."""
        cluster = self._cluster
        host = host or cluster.random.choice(cluster.hosts)
        if host.paused_until <= cluster.now:
            pause_s = cluster.random.choice((0.05, 0.5, 3.0, 5.0)) * cluster.random.uniform(0.5, 1.0)
            host.paused_until = cluster.now + pause_s
            host.paused_s += pause_s
            cluster.log_event("%s is paused for %.3f s", host.name, pause_s)
            cluster.at(host.paused_until, None, self._resume, host)

    def _resume(self, host: Host) -> None:
        cluster = self._cluster
        if host.dead or host.paused_until > cluster.now:
            return
        cluster.log_event("%s resumes", host.name)
        held_back, host.held_back = host.held_back, []
        if cluster.random.random() < 0.5:  # a buffered reply is read before its timeout fires
            held_back.sort(key=lambda event: event[0] != cluster._receive_reply)
        for act, argument in held_back:
            act(argument)
        host.ticks_at = inf
        cluster.poll(host)

    def _crash(self) -> None:
        cluster = self._cluster
        host = cluster.random.choice(cluster.hosts)
        host.dead = True
        cluster.log_event("%s dies with %d requests", host.name, len(host.requests))
        cluster.measurements.died(host, cluster.now)
        host.paused_until = 0.0
        cluster.hosts[host.index] = cluster.start_host(host.index)
        for request in host.requests:
            cluster.schedule_request(request.client, cluster.random.uniform(0.05, 0.5))
        for act, argument in host.held_back:
            if act == cluster._submit:
                cluster.schedule_request(argument.client, cluster.random.uniform(0.05, 0.5))

    def _go_down(self) -> None:
        cluster = self._cluster
        cluster.down_until = cluster.now + cluster.random.choice((0.1, 1.0, 3.0))
        cluster.log_event("the store is down until %.3f", cluster.down_until)

    def _flush(self) -> None:
        cluster = self._cluster
        cluster.log_event("the store is emptied")
        cluster.store.flush()
        cluster.lines.flush()
        cluster.measurements.applied.clear()
        is_noticed = cluster.scenario.faults == ONLY_FLUSHES and cluster.now > _MET_S
        cluster.measurements.store_lost_data(cluster.now, is_noticed=is_noticed)

    def _fail_over(self) -> None:
        """Take a snapshot of the store, and roll back to it in 100 ms."""
        cluster = self._cluster
        kept = deepcopy(cluster.store), cluster.lines.snapshot(), dict(cluster.measurements.applied)
        cluster.at(cluster.now + 0.1, None, self._promote, kept)

    def _promote(self, kept: tuple[Store, dict[str, bytes], dict[tuple[str, str], int]]) -> None:
        cluster = self._cluster
        cluster.log_event("the store fails over and loses 100 ms")
        cluster.store, lines, cluster.measurements.applied = kept
        cluster.lines.restore(lines)
        cluster.measurements.store_lost_data(cluster.now)

    def _step_clock(self) -> None:
        cluster = self._cluster
        step_s = cluster.random.choice((-2.0, -0.5, -0.01, 0.01, 0.5, 2.0)) * cluster.random.uniform(0.5, 1.0)
        cluster.log_event("the store's clock steps by %+.3f s", step_s)
        cluster.store_offset += step_s
        cluster.measurements.store_clock_stepped(cluster.now, step_s)
