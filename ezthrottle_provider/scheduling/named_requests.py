"""Counts a running request against the limits of the customer that the app has named for it.

Such a request has queued under its address, and stays charged to that. But it takes one of its customer's slots until
it ends, so that the customer's next requests wait for it.
"""

from __future__ import annotations

from .flows import Flow, Ticket
from .parking import Parking


class NamedRequests:
    def __init__(self, parking: Parking) -> None:
        self._parking = parking
        self.counted: dict[Ticket, list[Flow]] = {}  # the flows in whose ``named`` each request is

    def add(self, now: float, ticket: Ticket, customer: Flow) -> None:
        """Count a request for a customer, and for its tier if that has limits as a whole."""
        parking = self._parking
        queued_as = ticket.flow.customer
        owners = [
            flow
            for flow in dict.fromkeys((customer, customer.contender))
            if flow.id not in (queued_as.id, queued_as.contender.id)
        ]
        for owner in owners:
            if owner.limits.rps is not None:
                parking.rate_limit_of(owner).take(now, owner.limits.rps)
            if owner.limits.max_concurrent is None:
                continue

            owner.named += 1
            self.counted.setdefault(ticket, []).append(owner)
            if parking.shared is not None:
                parking.shared.ask(parking.shared.lease_of(owner, owner.limits.max_concurrent))

    def remove(self, now: float, ticket: Ticket) -> None:
        """Stop counting a request, if it is counted."""
        parking = self._parking
        shared = parking.shared
        for owner in self.counted.pop(ticket, ()):
            owner.named -= 1
            parking.unpark_for_slot(owner)
            if shared is not None and (line := shared.find_line("c/" + owner.id)) is not None:
                shared.release_held(now, line, running=parking.in_flight(owner), waiting=owner.waiting)
