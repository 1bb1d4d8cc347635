"""Adds up what this worker and its neighbours count, and estimates from that what all servers have."""

from __future__ import annotations

from math import inf
from typing import Final

from .customers import LOOK_S
from .flooders import Count
from .neighbours import Neighbours, Presence, Report

# A load balancer may send all of a customer's requests to one server. So each of n servers multiplies its counts not
# by n, but by n to this power, up to a maximum.
_SPREAD: Final = 0.75
_MAX_SCALE: Final = 3.0
_MAX_BURST_SCALE: Final = 1.5  # a dashboard of 15 charts is no wave, however many servers there are
_NOTHING: Final = Count()


class Census:
    def __init__(self) -> None:
        self.processes = 1  # that serve the same app
        self.neighbours: Neighbours | None = None  # those of them that share memory with this one
        self.reports: list[Report] = []  # of the neighbours, at the last tick
        self.counts: dict[int, Count] = {}  # for all servers, by tag
        self.own = Presence(-inf, 0.0, inf, -inf, 0.0, 0, 0)

    @property
    def servers(self) -> float:
        return max(1.0, self.processes / (1 if self.neighbours is None else self.neighbours.workers))

    @property
    def scale(self) -> float:
        """The factor from this server's counts to the estimate for all servers."""
        return min(_MAX_SCALE, float(self.servers**_SPREAD))

    def in_all_workers(self, requests: int) -> float:
        """Return a cautious estimate for requests of which only this worker's are known."""
        return requests * min(_MAX_SCALE, self.processes)

    def presences(self, now: float) -> list[Presence]:
        return [] if self.neighbours is None else self.neighbours.presences(now)

    def show(self, presence: Presence) -> None:
        self.own = presence
        if self.neighbours is not None:
            self.neighbours.show_presence(presence)

    def count_burst(self, now: float, tag: int, key_tag: int, requests: float) -> float:
        """Return the whole size of a burst, of which this worker has these ``requests``."""
        since = now - 2 * LOOK_S
        if tag == self.own.tag or requests >= self.own.burst or self.own.burst_at < since:
            self.show(self.own._replace(at=now, burst_at=now, burst=requests, tag=tag, key_tag=key_tag))
        same = (one for one in self.presences(now) if one.tag == tag or one.key_tag == key_tag)
        requests += sum(one.burst for one in same if one.burst_at >= since)
        return min(_MAX_BURST_SCALE, self.scale) * requests

    def note_end(self, tag: int, use: float) -> None:
        if tag == self.own.tag and self.own.burst:
            self.show(self.own._replace(burst=max(0.0, self.own.burst - use)))

    def exchange(self, own: Report) -> None:
        """Show this worker's report, and update ``reports`` and ``counts``."""
        self.reports = []
        if self.neighbours is not None:
            self.neighbours.show_report(own)
            self.reports = self.neighbours.reports(own.at)

        # The largest part of a customer comes last, and so gives its route.
        parts = [part for report in (own, *self.reports) for part in report.counts.items()]
        scale = self.scale
        self.counts = {}
        for tag, part in sorted(parts, key=lambda part: part[1].demand):
            before = self.counts.get(tag, _NOTHING)
            self.counts[tag] = Count(
                running=before.running + scale * part.running,
                held=before.held + scale * part.held,
                weight=part.weight,
                route=part.route or before.route,
                has_grown=part.has_grown or before.has_grown,
                is_filling=part.is_filling or before.is_filling,
            )
