"""What the workers of one server, the *neighbours*, show each other in memory that they share.

One worker alone sees too little. Ten requests may be a whole page, or a quarter of a flood.

Each worker has a row that only it writes, and nobody takes a lock. A row has a ``Presence``, which changes with single
requests, and the ``Report`` of the last tick. Both have a time, so those of a dead worker expire. A half-written
presence only blurs one decision, and a half-written report fails its checksum. A customer appears only as its tag.
"""

from __future__ import annotations

import struct
from math import inf
from typing import Final, NamedTuple
from zlib import crc32

from msgspec import msgpack

from ezthrottle_provider.scheduling.protection.flooders import Count

from .customers import LOOK_S
from .locks import Unanswered
from .slowdown import Sample

_ROW_SIZE: Final = 4096
_TTL_S: Final = 1.0
# A load balancer may send one customer's page to one server. So each of n servers takes what it counts for a part of
# only n to this power, and for at least a third.
_SPREAD: Final = 0.75
_MAX_SCALE: Final = 3.0


class Presence(NamedTuple):
    at: float
    flooders_use: float
    held_since: float  # since when a flooder waits there without a start; infinite if none waits
    # Its largest recent burst. Some workers may know the customer of that, and others only its key.
    burst_at: float
    burst: float
    tag: int
    key_tag: int


class Report(NamedTuple):
    at: float
    window: float  # its size; 0.0 if nobody floods
    others_use: float
    counts: dict[int, Count]
    samples: list[Sample]
    unanswered: list[Unanswered]


class Neighbours:
    """The view of the worker in one ``row``, of this many ``workers``. All of them must have the same clock."""

    ROWS: Final = 64
    MEMORY_SIZE: Final = ROWS * _ROW_SIZE

    def __init__(self, memory: memoryview, *, row: int, workers: int) -> None:
        self.workers = workers
        self._presence = struct.Struct("dddddII")
        self._header = struct.Struct("II")  # the length and the checksum of a report
        self._decoder = msgpack.Decoder(Report)
        # The lowest free row is taken, and a reload doubles the workers for a while.
        used = min(self.ROWS, 2 * max(workers, row))
        self._others = [memory[number * _ROW_SIZE : (number + 1) * _ROW_SIZE] for number in range(used)]
        self._own = self._others.pop(row)

    def show_presence(self, presence: Presence) -> None:
        self._presence.pack_into(self._own, 0, *presence)

    def presences(self, now: float) -> list[Presence]:
        found = map(self._presence.unpack_from, self._others)
        return [Presence(at, *fields) for at, *fields in found if at and abs(now - at) < _TTL_S]

    def show_report(self, report: Report) -> None:
        packed = msgpack.encode(report)
        framed = self._header.pack(len(packed), crc32(packed)) + packed
        self._own[self._presence.size : self._presence.size + len(framed)] = framed

    def reports(self, now: float) -> list[Report]:
        start = self._presence.size + self._header.size
        found = []
        for row in self._others:
            length, checksum = self._header.unpack_from(row, self._presence.size)
            packed = bytes(row[start : start + length])
            if length and crc32(packed) == checksum:
                found.append(self._decoder.decode(packed))
        return [report for report in found if abs(now - report.at) < _TTL_S]


class Census:
    """Adds up what this worker and its neighbours count, and estimates from that what all servers have."""

    def __init__(self) -> None:
        self.processes = 1  # that use the same database
        self.neighbours: Neighbours | None = None  # those of them that share memory with this one
        self.reports: list[Report] = []  # of the neighbours, at the last tick
        self.counts: dict[int, Count] = {}  # for all servers, by tag
        self.own = Presence(-inf, 0.0, inf, -inf, 0.0, 0, 0)

    @property
    def servers(self) -> float:
        return max(1.0, self.processes / (1 if self.neighbours is None else self.neighbours.workers))

    @property
    def _scale(self) -> float:
        return min(_MAX_SCALE, float(self.servers**_SPREAD))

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
        return self._scale * (requests + sum(one.burst for one in same if one.burst_at >= since))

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
        scale = self._scale
        self.counts = {}
        for tag, (running, held, weight, route) in sorted(parts, key=lambda part: part[1].demand):
            before = self.counts.get(tag, Count())
            self.counts[tag] = Count(before.running + scale * running, before.held + scale * held, weight, route)
