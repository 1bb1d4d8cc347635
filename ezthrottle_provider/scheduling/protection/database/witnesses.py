"""How the database treats the *witnesses*: the requests of customers that are not heavy.

A *slowdown* is the logarithm of a request's time in statements, less the usual one of its route. Each counts by how
steady its route is, so a noisy route needs more requests to show the same.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Collection, Iterable
from math import inf, log, sqrt
from operator import attrgetter
from typing import Final, NamedTuple

_TENSE: Final = log(1.3)
_SLOW: Final = log(1.8)
# So many standard errors make a slowdown significant. Stopping a window's growth needs less reason than cutting it.
_TENSE_ERRORS: Final = 2.0
_SLOW_ERRORS: Final = 4.0
# No single request outweighs many others.
_MAX_SLOWDOWN: Final = log(6.0)
# The latest witnesses are heard until their mean has this standard error.
_ENOUGH_ERROR: Final = 0.12
_MAX_WITNESSES: Final = 48
# Without a newer witness, nothing is known of the present.
_PRESENT_S: Final = 3.0
_MEMORY_S: Final = 30.0


class Strain(enum.Enum):
    QUICK = 0  # or nothing is known
    TENSE = 1
    SLOW = 2


class Testimony(NamedTuple):
    began_at: float
    seen_at: float  # its end; for a request that still runs, the present
    slowdown: float
    variance: float
    customer: int  # its ``tag``


class Hearing(NamedTuple):
    strain: Strain
    slowdown: float  # the mean of the witnesses that were heard
    error: float  # its standard error; infinite without a witness
    latest_at: float  # when the newest of them began

    @property
    def is_as_usual(self) -> bool:
        """Whether there are witnesses, and they show no slowdown."""
        return self.strain is Strain.QUICK and self.error < inf and self.slowdown < _TENSE / 2


NOTHING_HEARD: Final = Hearing(Strain.QUICK, 0.0, inf, -inf)


class StatementWitnesses:
    def __init__(self) -> None:
        self.usual_slowdown = 0.0  # that no heavy customer has caused
        self._ended: deque[Testimony] = deque(maxlen=_MAX_WITNESSES)
        self._latest: list[Testimony] = []  # the newest first

    @property
    def are_present(self) -> bool:
        """Whether there has been any witness lately."""
        return bool(self._latest)

    def note_end(self, testimony: Testimony) -> None:
        self._ended.append(testimony)

    def update(self, now: float, running: Iterable[Testimony], *, without: Collection[int]) -> list[Testimony]:
        """Hear the ``running`` requests too: behind a full PgBouncer, none ends. Return all, the newest first.

        They count once they are slow. The customers in ``without`` have turned out to be heavy.
        """
        late = [one for one in running if one.slowdown - self.usual_slowdown > _SLOW and one.customer not in without]
        ended = [one for one in self._ended if now - one.seen_at < _MEMORY_S and one.customer not in without]
        self._latest = sorted((*ended, *late), key=attrgetter("began_at"), reverse=True)
        return self._latest

    def add_from_neighbours(self, now: float, testimonies: Iterable[Testimony], *, without: Collection[int]) -> None:
        """Hear the witnesses of other workers too, until the next ``update``."""
        recent = [one for one in testimonies if abs(now - one.seen_at) < _MEMORY_S and one.customer not in without]
        self._latest = sorted((*self._latest, *recent), key=attrgetter("began_at"), reverse=True)

    def hear(self, now: float, *, since: float = -inf, against: int | None = None) -> Hearing:
        """Judge by the witnesses that began ``since`` a time. No customer testifies ``against`` itself."""
        strain = Strain.QUICK
        heard: list[Testimony] = []
        precision = total = bounded_total = 0.0
        for one in self._latest:
            if one.began_at < since or precision * _ENOUGH_ERROR**2 >= 1.0:
                break
            if one.customer == against:
                continue

            heard.append(one)
            slowdown = one.slowdown - self.usual_slowdown
            precision += 1.0 / one.variance
            total += slowdown / one.variance
            bounded_total += min(slowdown, _MAX_SLOWDOWN) / one.variance
            mean = bounded_total / precision
            errors = mean * sqrt(precision)
            if mean > _SLOW and errors > _SLOW_ERRORS and len(heard) > 1:
                strain = Strain.SLOW
            elif mean > _TENSE and errors > _TENSE_ERRORS and strain is Strain.QUICK:
                strain = Strain.TENSE

        if not any(now - one.seen_at < _PRESENT_S for one in heard):
            return NOTHING_HEARD
        return Hearing(strain, total / precision, 1.0 / sqrt(precision), heard[0].began_at)
