"""The history of a process: readings of the last hour, refusals, and the analysis of them. Bounded in memory and time.

A reading is taken once a second while requests run or wait, in a thread that gives way to them. Readings become rarer
with age: an incident is compared with the time before it, and the page has a chart of the last minutes.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from ezthrottle_provider.instrumentation import Refused

from .analysis import diagnose, refusals
from .moments import Finding, Moment, printable
from .pauses import Background
from .reading import RouteReader, read_pools, slow_readers

if TYPE_CHECKING:
    from ezthrottle_provider.inbound.gate import Gate
    from ezthrottle_provider.inbound.responses import Transfer
    from ezthrottle_provider.instrumentation import Event
    from ezthrottle_provider.outbound.jobs.results import DestinationStatus

__all__ = ["CHART_S", "EVERY_S", "ChartPoint", "History", "Monitor"]

EVERY_S: Final = 1.0
CHART_S: Final = 600
_KEPT: Final = ((30.0, 0.0), (300.0, 10.0), (3600.0, 60.0))  # up to this age, readings so far apart
_MOST_REFUSED: Final = 1_000  # customers and reasons that are counted
_MOST_REFUSALS: Final = 200  # that are kept whole
_MINUTE_S: Final = 60.0
_STALE_S: Final = 5.0
_SAID_AFTER_S: Final = 1.5  # what is over sooner is not worth a line in the log
_LINES_APART_S: Final = 10.0

_log = logging.getLogger("ezthrottle_provider")


@dataclass(frozen=True, slots=True)
class ChartPoint:
    """One second of the chart; ``refused`` are the refusals in it, an average where processes share."""

    at: float
    running: int
    waiting: int
    refused: float
    oldest_s: float


class History:
    """The readings of the last hour, and the points of the chart. Not thread-safe."""

    def __init__(self) -> None:
        self._kept: tuple[deque[Moment], ...] = tuple(deque() for _ in _KEPT)
        self.chart: deque[ChartPoint] = deque(maxlen=CHART_S)
        self._refused = 0

    def add(self, moment: Moment) -> None:
        """Add a reading; older ones are thinned out."""
        refused = sum(moment.refused.values())
        new = max(0, refused - self._refused)
        self._refused = refused
        self.chart.append(ChartPoint(moment.at, moment.running, moment.waiting, new, moment.oldest_s))
        if self.last is None:  # what was counted before the first reading is news too
            self._kept[0].append(Moment(at=moment.at - _MINUTE_S, cpu_s=moment.cpu_s, timed=moment.timed))
        self._kept[0].append(moment)
        for place, (age_s, _) in enumerate(_KEPT):
            kept = self._kept[place]
            while kept and moment.at - kept[0].at > age_s:
                old = kept.popleft()
                if place + 1 < len(_KEPT):
                    older = self._kept[place + 1]
                    if not older or old.at - older[-1].at >= _KEPT[place + 1][1]:
                        older.append(old)

    def moments(self) -> list[Moment]:
        """Return the readings, the oldest first."""
        return [moment for kept in reversed(self._kept) for moment in kept]

    @property
    def last(self) -> Moment | None:
        """The latest reading."""
        return self._kept[0][-1] if self._kept[0] else None


class Monitor:
    """Watches one process: takes readings, finds what is wrong, and logs it. Thread-safe.

    ``state`` returns whether limits are enforced, and whether Redis is away.
    """

    def __init__(
        self,
        gate: Gate,
        *,
        sending: Mapping[Transfer, None],
        state: Callable[[], tuple[bool, bool]],
        timed: bool,
        cpu_s: Callable[[], float] = time.process_time,
    ) -> None:
        self.findings: tuple[Finding, ...] = diagnose(())
        self.refusals: deque[Refused] = deque(maxlen=_MOST_REFUSALS)
        self.destinations: Callable[[], Mapping[str, DestinationStatus]] = dict
        self._history = History()
        self._gate = gate
        self._sending = sending
        self._state = state
        self._timed = timed
        self._cpu_s = cpu_s
        self._lock = threading.Lock()
        self._refused: dict[tuple[str, str], int] = {}
        self._read_at = float("-inf")
        self._routes: defaultdict[str, RouteReader] = defaultdict(RouteReader)
        self._log = _FindingLog()
        self._background = Background(self.read, name="ezthrottle-monitor")

    def on_tick(self, now: float) -> None:
        """Have a reading taken if one is due; the gate calls this about every 250 ms while it is busy."""
        if now - self._read_at < EVERY_S:
            return
        if self._gate.clock is time.monotonic:
            self._background.wake()
        else:  # on another clock, such as a test's, much time may pass before a thread has read
            self.read()

    def note(self, event: Event) -> None:
        """Count a refusal; other events are ignored."""
        if type(event) is not Refused:
            return
        customer = event.key if event.customer == f"tier:{event.tier}" else event.customer
        self.refusals.append(event)
        with self._lock:
            place = (customer, event.reason)
            if place not in self._refused and len(self._refused) >= _MOST_REFUSED:
                place = ("other customers", event.reason)
            self._refused[place] = self._refused.get(place, 0) + 1

    def read(self) -> None:
        """Take a reading, unless the last one is less than a second old. Not for event loops: it takes milliseconds."""
        gate = self._gate
        now = gate.clock()
        with self._lock:
            if now - self._read_at < EVERY_S and self._history.last is not None:
                return
            self._read_at = now
            late_s, gate.late_s = gate.late_s, 0.0
            refused = dict(self._refused)
        slow = slow_readers(self._sending, now) if self._sending else {}
        with gate.lock:
            oldest_s = gate.scheduler.waiting.oldest_s(now)
        pools = read_pools(gate, now, slow, self._history.last, self._routes)
        enforce, alone = self._state()
        destinations = self.destinations()
        with self._lock:
            last = self._history.last
            if last is not None and now <= last.at:  # another thread has read meanwhile
                return
            moment = Moment(
                at=now,
                pools=pools,
                oldest_s=oldest_s,
                refused=refused,
                destinations=destinations,
                cpu_s=self._cpu_s(),
                late_s=late_s,
                timed=self._timed,
                alone=alone,
                enforce=enforce,
            )
            self._history.add(moment)
            moments = self._history.moments()
        self.findings = diagnose(moments)  # without the lock, which refused requests take
        self._log.tell(self.findings[0], now)

    def refused_by_reason(self) -> Counter[str]:
        """Return how many requests were refused for each reason, since the start."""
        counts: Counter[str] = Counter()
        with self._lock:
            for (_, reason), number in self._refused.items():
                counts[reason] += number
        return counts

    def summary(self) -> tuple[Counter[str], tuple[Finding, ...]]:
        """Return each customer's refusals of the last minute and the findings, for the other processes.

        Without requests no readings are taken, and what was found before them is over. Takes no lock for long.
        """
        now = self._gate.clock()
        moments = self.moments()
        refused = refusals(moments) if moments and now - moments[-1].at < _MINUTE_S else Counter[str]()
        return refused, self.findings if now - self._read_at < _STALE_S else diagnose(())

    def chart(self) -> list[ChartPoint]:
        """Return the points of the last minutes."""
        with self._lock:
            return list(self._history.chart)

    def moments(self) -> list[Moment]:
        """Return the readings that are kept, the oldest first."""
        with self._lock:
            return self._history.moments()


class _FindingLog:
    """Writes the sentence into the log when it changes: once, and at most every ten seconds."""

    def __init__(self) -> None:
        self._seen: tuple[str, str] = ("calm", "")
        self._since = 0.0
        self._said: Finding | None = None
        self._said_at = float("-inf")

    def tell(self, finding: Finding, now: float) -> None:
        seen = (finding.kind, finding.customer)
        if seen != self._seen:
            self._seen, self._since = seen, now
        said = self._said
        if now - self._since < _SAID_AFTER_S or now - self._said_at < _LINES_APART_S:
            return
        if finding.level == "alarm" and (said is None or seen != (said.kind, said.customer)):
            _log.warning("%s. %s", printable(finding.text), printable(finding.advice))
            self._said, self._said_at = finding, now
        elif finding.level != "alarm" and said is not None:
            _log.warning("it is over: %s", printable(said.text))
            self._said, self._said_at = None, now
