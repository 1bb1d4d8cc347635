"""Keeps the victims of an outage in their queues, as long as the app has more of their requests than it can work on.

While occupants hold all hidden places, other requests pile up inside the app. It would later work through all of them,
although their clients have long left, and the outage would go on. A request in our queue leaves with its client.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from heapq import nlargest
from math import ceil, inf
from operator import attrgetter
from typing import Final

from .bulkheads import Bulkhead
from .occupant_cap import OccupantCap
from .occupants import EVERYBODY, Occupant, Span
from .usual_traffic import UsualTraffic

# A route is stalled if so many of its latest requests were all long.
_LATEST: Final = 8
_USUAL_PEAK_FACTOR: Final = 2.0


class StalledRoutes:
    """The ordinary routes of a pool on which nothing is quick during the present outage."""

    def __init__(self, usual: UsualTraffic) -> None:
        self.names: frozenset[str] = frozenset()
        self._usual = usual

    def clear(self) -> None:
        self.names = frozenset()

    def update(
        self, now: float, spans: Sequence[Span], occupants: Collection[Occupant], cap: OccupantCap
    ) -> Bulkhead | None:
        """Find further stalled routes, and return the bulkhead for all of them."""
        lengths = self._usual.lengths
        by_route = defaultdict(list)
        for span in spans:
            # A younger request may yet turn out to be short.
            if span.route in lengths and now - span.began_at > lengths[span.route] and not span.occupant_in(occupants):
                by_route[span.route].append(span)
        for route, victims in by_route.items():
            latest = nlargest(_LATEST, victims, key=attrgetter("began_at"))
            if len(latest) == _LATEST and all(map(lengths.is_long, latest)):
                self.names |= {route}
        if not self.names:
            return None

        # The app has at most as many places as were taken when the outage began.
        places = cap.first_running + ceil(_USUAL_PEAK_FACTOR * self._usual.load())
        occupied = sum(span.is_running and span.route in self.names for span in spans if span.occupant_in(occupants))
        return Bulkhead(
            occupants=frozenset((EVERYBODY, route) for route in self.names),
            cap=places + occupied,
            max_present=inf,
            may_reject=False,
            request_s=0.0,
            holds_victims=True,
        )
