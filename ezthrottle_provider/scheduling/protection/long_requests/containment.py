"""What ``occupancy.py`` has decided about the long requests of a pool, in the form that ``rules.py`` consults."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Protocol

from msgspec import Struct

from ezthrottle_provider.scheduling.callers import Caller, RequestClass

from .bulkheads import Bulkhead
from .occupants import Occupant, is_among


class _Queued(Protocol):
    """A ticket, whose module imports this one."""

    caller: Caller
    request_class: RequestClass


class Containment(Struct, eq=False):
    """The defaults hold nobody back."""

    is_exempt: Callable[[Caller, str], bool]  # from all bulkheads, on a route
    bulkheads: tuple[Bulkhead, ...] = ()
    occupants: frozenset[Occupant] = frozenset()  # those whom the adaptive limit spares, see ``hidden_places``
    shed_at: float = -inf  # when a bulkhead last rejected a request for lack of threads

    def note_shed(self, now: float) -> None:
        self.shed_at = now

    def is_occupant(self, request: _Queued) -> bool:
        return is_among(self.occupants, request.caller, request.request_class.route)

    def bulkheads_of(self, request: _Queued) -> list[Bulkhead]:
        if self.is_exempt(request.caller, request.request_class.route):
            return []
        return [one for one in self.bulkheads if is_among(one.occupants, request.caller, request.request_class.route)]

    def full_bulkheads_of(self, request: _Queued) -> list[Bulkhead]:
        return [one for one in self.bulkheads_of(request) if one.is_full]
