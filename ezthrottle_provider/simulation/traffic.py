"""What clients send: single requests at given times, at random times, and over connections that ask again and again."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from math import inf
from random import Random
from typing import Final, NamedTuple, TypeAlias

from .draws import Draw, constant

__all__ = ["Arrivals", "ClosedLoop", "SentRequest", "Traffic"]

_NONE: Final = constant(0.0)
_FOREVER: Final = constant(inf)


class SentRequest(NamedTuple):
    """One request of a log. Times are in seconds.

    ``customer`` is sent as its API key, or is its address if it looks like one. The app first waits for ``away_s`` for
    something that has room for everybody, such as another API or the next event of a stream, and then needs ``work_s``
    of the service, during which it takes the part ``cpu`` of a core. The client leaves after ``patience_s``. Its line
    takes ``upload_s`` for the request, which the app reads first, and ``download_s`` for the response.
    """

    at_s: float
    customer: str
    work_s: float
    away_s: float = 0.0
    path: str = "/"
    method: str = "GET"
    patience_s: float = inf
    cpu: float = 0.0
    upload_s: float = 0.0
    download_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class _Source:
    """What requests of one kind are like, and when they come."""

    work_s: Draw = _NONE
    away_s: Draw = _NONE
    path: str = "/"
    patience_s: Draw = _FOREVER
    cpu: float = 0.0
    upload_s: Draw = _NONE
    download_s: Draw = _NONE
    since_s: float = 0.0
    until_s: float = inf

    def request(self, random: Random, at_s: float, customer: str) -> SentRequest:
        """Draw a request."""
        return SentRequest(
            at_s,
            customer,
            self.work_s(random),
            self.away_s(random),
            self.path,
            patience_s=self.patience_s(random),
            cpu=self.cpu,
            upload_s=self.upload_s(random),
            download_s=self.download_s(random),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Arrivals(_Source):
    """Clients that come independently of each other (a Poisson process), ``per_s`` on average."""

    customers: Sequence[str]
    per_s: float

    def requests(self, random: Random) -> Iterator[SentRequest]:
        """Draw the requests, in the order of their times."""
        at_s = self.since_s
        while (at_s := at_s + random.expovariate(self.per_s)) < self.until_s:
            yield self.request(random, at_s, random.choice(self.customers))


@dataclass(frozen=True, slots=True, kw_only=True)
class ClosedLoop(_Source):
    """A client with a ``number`` of connections: each asks again ``again_s`` after its answer, or ``refused_s`` after a
    refusal.

    ``most`` is the number of requests after which the client has what it wanted, such as the parts of a page.
    """

    customer: str
    number: int
    most: int | None = None
    again_s: float = 0.0002
    refused_s: float = 0.05


Traffic: TypeAlias = Arrivals | ClosedLoop | Iterable[SentRequest]
"""Requests in the order of their times, or a description of them."""
