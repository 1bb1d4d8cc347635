"""The analysis: how things are, and why, in a sentence. A pure function of the moments of a process over time.

The last seconds are compared with the time before them. A cause comes before its effects: a slow database fills the
slots and the queue, so the database is named, not the customers that wait.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from heapq import nlargest
from itertools import pairwise
from math import ceil, sqrt
from operator import attrgetter, itemgetter
from statistics import median
from typing import Final

from .moments import CustomerMoment, Finding, Level, Moment, PoolMoment, display_name
from .pauses import give_way
from .route_changes import RouteChanges, compare_routes

__all__ = ["SWITCHED_OFF", "diagnose", "refusals", "restore", "worst"]

_RECENT_S: Final = 4.0  # an incident must be named within 5 s, and a reading is up to 1 s old
_BEFORE_S: Final = 6.0  # what is older is normal, until it is shown to be slower than the best of it
_REFUSALS_S: Final = 60.0
_OUTBOUND_S: Final = (5.0, 20.0, 60.0)  # the shortest time with some calls says what is true now

_SLOWER: Final = 2.0
_NOTICEABLE_S: Final = 0.02
_KNOWN: Final = 10  # requests after which the average of a customer can be compared
_ERAS_S: Final = (_BEFORE_S, 30.0, 300.0, float("inf"))  # as the history keeps its readings
_COMPARED: Final = 10  # customers
_REQUESTS: Final = 4  # from which a mean says something
_FLOOD: Final = 4.0  # times its share
_FLOOD_WAITING: Final = 4.0
_PATIENCE_S: Final = 0.4  # a wait that people notice
_LONG_S: Final = 1.0  # a wait that is mentioned on a calm day
_STUCK_S: Final = 4.0
_BLOCKED_S: Final = 1.5
_MORE_LOAD: Final = 1.25

_RANK: Final = (
    "blocked stuck slow sharing slow-route slow-readers flood too-many-slots too-few-slots busy outbound own-limit "
    "quota refused calm"
).split()
_LEVELS: Final[tuple[Level, ...]] = ("alarm", "notice", "calm")
SWITCHED_OFF: Final = Finding(
    "off",
    "alarm",
    "the queue is switched off: nobody waits or is refused, whatever it sends",
    "An operator has done that. `ezthrottle on` switches it on again.",
)
_ABSENT: Final = CustomerMoment()


def diagnose(moments: Sequence[Moment]) -> tuple[Finding, ...]:
    """Return what there is to say, the most important first; there is always at least one finding.

    ``moments`` are in order of time, the last one is the present.
    """
    if not moments:
        return (Finding("calm", "calm", "no request has come yet"),)
    now = moments[-1]
    times = [moment.at for moment in moments]
    recent = moments[bisect_right(times, now.at - _RECENT_S - 0.5) :]
    before = moments[: bisect_right(times, now.at - _BEFORE_S)]
    found = [
        *_sharing(now),
        *_blocked(recent),
        *(
            finding
            for name in now.pools
            for finding in _Pool(name, moments, recent, before, alone=len(now.pools) == 1).findings()
        ),
        *_quota(moments),
        *_outbound(moments),
    ]
    return _sorted(found) or (_calm(recent),)


def worst(findings: Sequence[Finding]) -> tuple[Finding, ...]:
    """Merge the findings of several processes: one of each kind and customer, the most important first."""
    found = _sorted(findings)
    return tuple(finding for finding in found if finding.kind != "calm") or found[:1]


def restore(kind: str, level: str, text: str, advice: str, customer: str) -> Finding | None:
    """Return a finding that another process has sent; None if it is of a kind that this version does not know."""
    for known in _LEVELS:
        if level == known and kind in _RANK:
            return Finding(kind, known, text, advice, customer)
    return None


def refusals(moments: Sequence[Moment], *, reason: str = "") -> Counter[str]:
    """Return how many requests of each customer were refused in the last minute, for one reason if it is given."""
    now = moments[-1]
    start = _moment_before(moments, _REFUSALS_S)
    counts: Counter[str] = Counter()
    earlier = start.refused.get
    for place, number in now.refused.items():
        if number != (before := earlier(place, 0)) and reason in ("", place[1]):
            counts[place[0]] += number - before
    return counts


def _moment_before(moments: Sequence[Moment], span_s: float) -> Moment:
    """Return the moment so long before the last one, or the first."""
    return moments[max(0, bisect_right(moments, moments[-1].at - span_s, key=attrgetter("at")) - 1)]


def _sorted(findings: Sequence[Finding]) -> tuple[Finding, ...]:
    merged: dict[tuple[str, str], Finding] = {}
    for finding in findings:
        merged.setdefault((finding.kind, finding.customer), finding)
    return tuple(sorted(merged.values(), key=lambda one: (_LEVELS.index(one.level), _RANK.index(one.kind))))


def _calm(recent: Sequence[Moment]) -> Finding:
    now, start = recent[-1], recent[0]
    seconds = now.at - start.at
    served = sum(
        max(0, pool.served - start.pools[name].served) for name, pool in now.pools.items() if name in start.pools
    )
    if not served and not now.running:
        return Finding("calm", "calm", "all is well: no requests at the moment")
    rate = f"{served / seconds:.0f} requests a second" if seconds and served >= seconds else "few requests"
    if now.oldest_s >= _LONG_S:
        return Finding("calm", "calm", f"{rate}, and the oldest of those that wait has waited for {now.oldest_s:.1f} s")
    return Finding("calm", "calm", f"all is well: {rate}, and nobody waits for long")


# -- the process -----------------------------------------------------------------------------------------------------


def _sharing(now: Moment) -> Iterator[Finding]:
    if now.alone:
        yield Finding(
            "sharing",
            "alarm",
            "Redis does not answer: each process goes on alone, with its part of the shared limits",
            "No request fails because of it. Look at the Redis server and the network; the processes reconnect "
            "by themselves.",
        )


def _blocked(recent: Sequence[Moment]) -> Iterator[Finding]:
    late_s = max(moment.late_s for moment in recent)
    if late_s >= _BLOCKED_S:
        yield Finding(
            "blocked",
            "alarm",
            f"the process hung for {late_s:.0f} s: something blocks its event loop",
            "All requests of the process stand still meanwhile. Look for a call that blocks in an async handler, and "
            "run it in a thread.",
        )


# -- a pool of slots -------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Slower:
    """How much longer requests take than before, and on which routes."""

    times: float
    routes: RouteChanges


class _Pool:
    """The judgement of one pool."""

    def __init__(
        self, name: str, moments: Sequence[Moment], recent: Sequence[Moment], before: Sequence[Moment], *, alone: bool
    ) -> None:
        self.recent = [moment.pools[name] for moment in recent if name in moment.pools]
        self.before = [moment.pools[name] for moment in before if name in moment.pools]
        self.now, self.start = self.recent[-1], self.recent[0]
        self.seconds = recent[-1].at - recent[0].at
        self.timed = recent[-1].timed
        self.place = "" if alone else f" in the pool {name}"
        self.busy = (recent[-1].cpu_s - recent[0].cpu_s) / self.seconds if self.seconds else 0.0
        self.moments = [(moment.at, moment.pools[name]) for moment in moments if name in moment.pools]
        self.earlier = self.moments[: len(self.before)]
        ages = [(self.moments[-1][0] - at, pool) for at, pool in self.earlier]
        self.eras = [[pool for age_s, pool in ages if low <= age_s < high] for low, high in pairwise(_ERAS_S)]
        self.rate = (self.now.served - self.start.served) / self.seconds if self.seconds else 0.0

    def findings(self) -> Iterator[Finding]:
        if len(self.recent) < 3:  # a single reading may have met a burst
            return
        if stuck := list(self._stuck()):
            yield from stuck
            return
        slower = self._slower()
        flood = self._flood(slower)
        readers = list(self._slow_readers())
        yield from readers
        if flood is not None:
            yield flood
        if slower is not None and not readers:
            yield from self._name_slowness(slower, flood)
        elif flood is None and not readers:
            yield from self._long_waits()

    # -- nothing ends, or later than usual

    def _stuck(self) -> Iterator[Finding]:
        if not self.now.running:
            return
        at, now = self.moments[-1]
        since = at
        for then, pool in reversed(self.moments):
            if pool.served != now.served or not pool.running:
                break
            since = then
        usual_s = max(self.now.held_s, 0.05)
        if at - since >= max(_STUCK_S, 5.0 * usual_s) and now.running >= min(2, now.slots):
            yield Finding(
                "stuck",
                "alarm",
                f"no request has ended for {at - since:.0f} s{self.place}: {now.running} run, {now.waiting} wait",
                "They hang in your code or in a service behind it, such as the database; the queue is not the cause.",
            )

    def _slower(self) -> _Slower | None:
        if not self.before:
            return None
        times: list[tuple[float, int]] = []
        for name, requests in self._most_served():
            usual = self._usual(lambda pool, name=name: _known(pool.customers.get(name)))  # type: ignore[misc]
            if self.timed and usual:
                start = self.start.customers.get(name, _ABSENT)
                now_s = (self.now.customers[name].spent - start.spent) / requests
                times.append((now_s / usual if now_s - usual >= _NOTICEABLE_S else 1.0, requests))
        if not times and not self.timed:
            usual = self._usual(lambda pool: pool.held_s)
            if usual and self.now.held_s - usual >= _NOTICEABLE_S and self.rate * self.seconds >= _REQUESTS:
                times.append((self.now.held_s / usual, 1))
        routes = compare_routes([(at, pool.times) for at, pool in self.moments]) if self.timed else RouteChanges()
        slower = _weighted_median(times)
        if not routes.slower:  # where routes are known, they decide: other requests than usual are no slower ones
            return _Slower(slower, routes) if slower >= _SLOWER and (routes.together or not routes.same) else None
        if not routes.same and routes.unclear:
            return None
        return _Slower(max(slower, *routes.slower.values()), routes)

    def _most_served(self) -> list[tuple[str, int]]:
        """Return the customers with most requests that ended lately, and how many these were."""
        start = self.start.customers
        served = (
            (name, customer.served - (start[name].served if name in start else 0))
            for name, customer in self.now.customers.items()
        )
        return nlargest(_COMPARED, (row for row in served if row[1] >= _REQUESTS), key=itemgetter(1))

    def _usual(self, value: Callable[[PoolMoment], float]) -> float:
        """Return the usual value, 0 if it is not known: that of the best era, so that no incident becomes normal."""
        give_way()
        found = []
        for era in self.eras:
            known = sorted(one for pool in era if (one := value(pool)) > 0.0)
            if known:
                # Of the oldest, the least: an incident may have lasted for most of that time.
                found.append(known[0 if era is self.eras[-1] else len(known) // 4])
        return min(found, default=0.0)

    def _name_slowness(self, slower: _Slower, flood: Finding | None) -> Iterator[Finding]:
        routes = slower.routes.slower
        if routes and slower.routes.same >= len(routes):
            route = max(routes, key=lambda name: routes[name])
            more = len(routes) - 1
            too = f"{more} more {'is' if more == 1 else 'are'} too"
            yield Finding(
                "slow-route",
                "alarm",
                f"{route} is slow: it takes {_factor(routes[route])} as long as before; "
                + (f"{too}, and the rest is not affected" if more else "other routes are not affected"),
                "Look at what this route alone uses: its queries, its locks, or a service that it calls.",
            )
            return
        if slower.times < _SLOWER or (flood is not None and flood.kind == "flood"):  # which says it too
            return
        rates, running = self._earlier_load()
        grown = (self.rate - rates) * self.seconds >= 3.0 * sqrt(rates * self.seconds)  # requests than by chance
        if grown and self.rate >= _MORE_LOAD * rates and self.now.running >= 2.0 * max(1.0, running):
            if self.now.automatic:
                yield from self._long_waits() if self.now.evidence else self._crowd(slower)
                return
            enough = max(1, ceil(1.25 * self.rate * self.now.held_s / slower.times))
            yield Finding(
                "too-many-slots",
                "alarm",
                f"too many requests run at once{self.place}: with {self.now.running} in {self.now.slots} slots, each "
                f"takes {_factor(slower.times)} as long as before",
                f"Lower max_concurrent to about {min(enough, self.now.slots)}, so that requests wait in the fair queue "
                "instead of slowing each other down.",
            )
            return
        yield Finding(
            "slow",
            "alarm",
            f"the service is slow inside{self.place}: requests take {_factor(slower.times)} as long as before; the "
            "queue is not the cause",
            "All routes are affected: look at what they share, such as the database, the disk or a service behind it.",
        )

    def _crowd(self, slower: _Slower) -> Iterator[Finding]:
        """Say what is known until a trial has shown whether fewer requests at once are better."""
        yield Finding(
            "busy",
            "alarm",
            f"more requests come than before{self.place}, and each takes {_factor(slower.times)} as long",
            "The queue tries whether fewer at once are better for all, and then holds back who sends most. That takes "
            "long where requests take seconds: set max_concurrent there.",
        )

    def _earlier_load(self) -> tuple[float, float]:
        """Return the usual number of requests a second, and of requests that run."""
        rates = [
            (last.served - first.served) / (until - since) for (since, first), (until, last) in pairwise(self.earlier)
        ]
        return median(rates or [0.0]), median(pool.running for _, pool in self.earlier)

    # -- too many requests

    def _slow_readers(self) -> Iterator[Finding]:
        for name, customer in self.now.customers.items():
            held = customer.slow_readers
            before = [pool.customers[name].slow_readers for pool in self.recent if name in pool.customers]
            if customer.cause == "slow reader" or (held >= max(2, self.now.slots // 4) and min(before[-2:]) >= 2):
                whole = f"{self.now.running} running requests" if self.now.automatic else f"{self.now.slots} slots"
                quarter = max(1, self.now.slots // 4)
                crowd = f"hold {held} of {whole}" if held else f"may run only {quarter} requests at once"
                yield Finding(
                    "slow-readers",
                    "alarm" if self._others(name) else "notice",
                    f"the clients of {display_name(name)} send their requests slowly, and {crowd}; "
                    f"{self._affected(name)}",
                    "As many uploads as there are slots take none: raise max_concurrent if the service has room.",
                    name,
                )

    def _flood(self, slower: _Slower | None) -> Finding | None:
        """Name the customer that sends a multiple of its share."""
        heaviest, most, most_waiting = "", 0.0, 0.0
        now = self.now  # where no number is set and none was found, those that run are as many as may
        slots = now.running if now.automatic and not now.evidence else now.slots
        for name, customer in self.now.customers.items():
            if not customer.waiting or customer.cause == "slow reader":
                continue
            past = [pool.customers.get(name, _ABSENT) for pool in self.recent]
            waiting = sum(one.waiting for one in past) / len(past)
            if waiting < _FLOOD_WAITING:
                continue
            fair = max(customer.share * slots, 0.5)
            demand = (waiting + sum(one.running for one in past) / len(past)) / fair
            if demand > most:
                heaviest, most, most_waiting = name, demand, waiting
        waiting = sum(pool.waiting for pool in self.recent) / len(self.recent)
        if most < _FLOOD or most_waiting < waiting / 2.0:
            return None
        customer, name = now.customers[heaviest], display_name(heaviest)
        level: Level = "alarm" if self._others(heaviest) else "notice"
        if customer.cause in ("rps", "max_concurrent"):
            return Finding(
                "own-limit",
                level,
                f"{name} waits for its own limit, {_limit(customer)}; {self._affected(heaviest)}",
                "It sends more than that. Raise the limit of its tier, or ask it to send less.",
                heaviest,
            )
        whose = "its share" if customer.share < 0.95 else "what may run at once"
        effect = self._affected(heaviest)
        advice = "Its requests wait behind each other, so nothing has to be done."
        if slower is not None and slower.times >= _SLOWER:
            level, effect = "alarm", f"requests take {_factor(slower.times)} as long as before"
            advice = "If that is because too many run at once, lower max_concurrent, or leave it out."
        advice += " To slow the customer down, give its tier an rps or a max_concurrent."
        return Finding("flood", level, f"{name} sends {most:.0f} times {whose}; {effect}", advice, heaviest)

    def _others(self, name: str) -> dict[str, float]:
        """Return for how long other customers wait for their turn, if they would notice it.

        A wait for a customer's own limit does not count. Unverified customers have a limit together.
        """
        noticeable_s = max(_PATIENCE_S, 2.0 * self.now.held_s)
        waits = {
            other: median(pool.customers[other].oldest_s for pool in self.recent if other in pool.customers)
            for other, customer in self.now.customers.items()
            if other != name and customer.waiting and (customer.cause == "turn" or not customer.verified)
        }
        return {other: wait_s for other, wait_s in waits.items() if wait_s >= noticeable_s}

    def _affected(self, name: str) -> str:
        others = self._others(name)
        if not others:
            return "nobody else is affected"
        longest = max(others, key=lambda other: others[other])
        more = f" and {len(others) - 1} more wait" if len(others) > 1 else " waits"
        return f"{display_name(longest)}{more}, up to {others[longest]:.1f} s"

    def _long_waits(self) -> Iterator[Finding]:
        """Say that requests wait for their turn for long, and what is known about the reason."""
        own = ("rps", "max_concurrent", "slow reader")
        waiting = min(
            pool.waiting - sum(one.waiting for one in pool.customers.values() if one.cause in own)
            for pool in self.recent
        )
        # By Little's law, as most of a crowd is not among the customers that are read.
        wait_s = max([waiting / self.rate if self.rate else 0.0, *self._others("").values()])
        if waiting <= 0 or wait_s < max(_PATIENCE_S, self.now.held_s):
            return
        who = f"{waiting} requests wait for about {wait_s:.1f} s"
        cpu = f"this process uses {100 * self.busy:.0f} % of a core"
        if self.now.evidence:
            yield Finding(
                "busy",
                "alarm",
                f"more requests come than the service can handle{self.place}: {who}",
                f"Only about {self.now.slots} run at once, as {self.now.evidence}; {cpu}. Make faster what they share, "
                "such as the database, or start more of it.",
            )
        elif self.now.automatic:
            yield Finding(
                "busy",
                "alarm",
                f"as many requests run as may{self.place}: {who}",
                "If max_concurrent has an upper end, or max_concurrent_total is set, raise it while the database has "
                "room. Else the queue is still finding out whether fewer at once are better for all.",
            )
        elif all(pool.running >= pool.slots for pool in self.recent):
            yield Finding(
                "too-few-slots",
                "alarm",
                f"too few slots{self.place}: all {self.now.slots} are busy, and {who}",
                f"Requests take no longer than before, and {cpu}. Raise max_concurrent if the database has room, or "
                "start more processes.",
            )


def _known(customer: CustomerMoment | None) -> float:
    """Return the average cost of a customer; 0 while it rests on a few requests."""
    return customer.mean if customer is not None and customer.served >= _KNOWN else 0.0


def _weighted_median(values: list[tuple[float, int]]) -> float:
    half = sum(weight for _, weight in values) / 2.0
    for value, weight in sorted(values):
        half -= weight
        if half <= 0.0:
            return value
    return 1.0


def _factor(times: float) -> str:
    return f"{times:.0f} times" if times >= 2.5 else "twice"


def _limit(customer: CustomerMoment) -> str:
    if customer.cause == "rps" and customer.rps is not None:
        return f"{customer.rps:g} requests a second"
    return f"{customer.max_concurrent} requests at once"


# -- refusals and outbound calls -------------------------------------------------------------------------------------


def _quota(moments: Sequence[Moment]) -> Iterator[Finding]:
    for customer, number in refusals(moments, reason="quota").most_common(1):
        verb = "were refused" if moments[-1].enforce else "would have been refused"
        yield Finding(
            "quota",
            "notice",
            f"{display_name(customer)} has used up its quota: {number} of its requests {verb} in the last minute",
            'Raise the quota of its tier, or set overage = "allow".',
            customer,
        )


def _outbound(moments: Sequence[Moment]) -> Iterator[Finding]:
    for name, there in moments[-1].destinations.items():
        for span_s in _OUTBOUND_S:
            earlier = _moment_before(moments, span_s).destinations.get(name)
            calls = Counter(there.calls)
            if earlier is not None:
                calls.subtract(earlier.calls)
            made, failed = calls.total(), calls["none"] + calls["5xx"]
            if made >= 2:
                break
        else:
            continue
        if failed >= 2 and 2 * failed >= made:
            how = "does not answer" if calls["none"] >= calls["5xx"] else "answers with errors"
            jobs = f"{there.waiting} {'job waits' if there.waiting == 1 else 'jobs wait'}"
            yield Finding(
                "outbound",
                "alarm",
                f"{name} {how}: {failed} of the last {made} calls failed, and {jobs} for it",
                "The jobs are kept, and repeated where that is safe. Nothing has to be done here.",
                name,
            )
