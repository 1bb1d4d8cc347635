"""The simulation: clients send their requests to processes before one service, and everything is written down."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import count, pairwise
from math import inf
from random import Random
from typing import TYPE_CHECKING, Any

from .loop import VirtualLoop
from .process import Process
from .service import Service, Workplace
from .traffic import Arrivals, ClosedLoop, SentRequest, Traffic
from .visits import End, Visit

if TYPE_CHECKING:
    from ezthrottle_provider.inbound.provider import Provider

__all__ = ["Simulation"]


class Simulation:
    """Sends ``traffic`` to ``processes`` of an app, which work with one service and only know how many they are.

    ``queue`` holds the options of each one's ``Provider``: ``{}`` with nothing set, None without the queue. A server
    with ``threads`` handles so many requests at once in each process. ``changes`` replaces the service at some times.
    """

    def __init__(
        self,
        service: Service,
        traffic: Sequence[Traffic],
        *,
        queue: Mapping[str, Any] | None,
        processes: int = 1,
        threads: int | None = None,
        changes: Mapping[float, Service] | None = None,
        seed: int = 0,
    ) -> None:
        self.visits: list[Visit] = []
        self._loop = VirtualLoop()  # type: ignore[abstract]  # in the stubs alone: a real base class has no such methods
        self._workplace = Workplace(self._loop, service)
        self._processes = [
            Process(self._loop, self._workplace, queue=queue, threads=threads, processes=processes)
            for _ in range(processes)
        ]
        self._random = Random(f"{seed} processes")  # noqa: S311 - as below: traffic, and no secrets
        self._services = {0.0: service, **(changes or {})}
        for at_s, changed in self._services.items():
            self._loop.at(at_s, self._workplace.change, changed)
        for place, source in enumerate(traffic):
            self._add(source, Random(f"{seed} {place}"))  # noqa: S311

    @property
    def providers(self) -> list[Provider]:
        """The queues of the processes."""
        return [process.provider for process in self._processes if process.provider is not None]

    def run(self, until_s: float) -> None:
        """Let the time pass; it can go on afterwards."""
        self._loop.run(until_s)

    # -- what came of it -----------------------------------------------------------------------------------------

    def select(
        self, *, customer: str | None = None, path: str | None = None, since_s: float = 0.0, until_s: float = inf
    ) -> list[Visit]:
        """Return the requests that came in a time, of one customer or to one path."""
        return [
            visit
            for visit in self.visits
            if since_s <= visit.request.at_s < until_s
            and (customer is None or visit.request.customer == customer)
            and (path is None or visit.request.path == path)
        ]

    def useful_s(self, since_s: float = 0.0, until_s: float = inf) -> float:
        """Return the work of the service, in seconds, for requests that were answered in that time, and in time."""
        return sum(
            visit.request.work_s
            for visit in self.visits
            if visit.end is End.SERVED and visit.ended_s is not None and since_s <= visit.ended_s < until_s
        )

    def possible_s(self, since_s: float = 0.0, until_s: float = inf) -> float:
        """Return the most that this could have been: all that was asked, or all that the service can do."""
        until_s = min(until_s, self._loop.now)
        times_s = [*sorted(self._services), inf]
        able_s = 0.0
        for began_s, ended_s in pairwise(times_s):
            service = self._services[began_s]
            seconds = min(ended_s, until_s) - max(began_s, since_s)
            if seconds > 0.0 and service.speed > 0.0:
                able_s += seconds * service.capacity * service.speed
        asked_s = sum(visit.request.work_s for visit in self.visits if since_s <= visit.request.at_s < until_s)
        return min(able_s, asked_s)

    # -- traffic -------------------------------------------------------------------------------------------------

    def _add(self, source: Traffic, random: Random) -> None:
        if isinstance(source, ClosedLoop):
            wanted = iter(count() if source.most is None else range(source.most))
            for _ in range(source.number):
                self._loop.at(source.since_s, self._ask, source, random, wanted)
        else:
            self._plan(source.requests(random) if isinstance(source, Arrivals) else iter(source))

    def _plan(self, requests: Iterator[SentRequest]) -> None:
        request = next(requests, None)
        if request is not None:
            self._loop.at(request.at_s, self._arrive, request, requests)

    def _arrive(self, request: SentRequest, requests: Iterator[SentRequest]) -> None:
        self._send(request)
        self._plan(requests)

    def _ask(self, source: ClosedLoop, random: Random, wanted: Iterator[int]) -> None:
        """Send the next request over one of the connections."""
        now = self._loop.now
        if now < source.until_s and next(wanted, None) is not None:
            self._send(source.request(random, now, source.customer), partial(self._ask_again, source, random, wanted))

    def _ask_again(self, source: ClosedLoop, random: Random, wanted: Iterator[int], visit: Visit) -> None:
        pause_s = source.refused_s if visit.end is End.REFUSED else source.again_s
        self._loop.at(self._loop.now + pause_s, self._ask, source, random, wanted)

    def _send(self, request: SentRequest, again: Callable[[Visit], None] | None = None) -> None:
        process = self._random.choice(self._processes)
        visit = Visit(len(self.visits), request, process, again)
        self.visits.append(visit)
        process.arrive(visit)
