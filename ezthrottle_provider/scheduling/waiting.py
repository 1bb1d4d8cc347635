"""The waiting requests: a queue for each leaf, by priority, and a list of all of them in order of arrival.

Both are linked lists through the tickets, so adding and removing a request takes the same time with one or a million
waiting requests, also in the middle of a list.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from .flows import group_weight

if TYPE_CHECKING:
    from collections.abc import Iterable

    from .flows import Flow, PoolState, Ticket

__all__ = ["Waiting", "choose_victim"]


@dataclass(slots=True, eq=False, repr=False)
class Waiting:
    """The waiting tickets, ``count`` in number. Since ``since`` there has always been one."""

    count: int = 0
    since: float = 0.0
    oldest: Ticket | None = None
    newest: Ticket | None = None

    def add(self, ticket: Ticket) -> None:
        """Put a ticket into the queue of its leaf, behind those of the same priority, and count it at every level."""
        leaf = ticket.flow
        customer = leaf.customer
        after = leaf.tail
        while after is not None and after.priority < ticket.priority:  # at most max_queue steps, and only upwards
            after = after.prev
        ticket.prev = after
        if after is None:
            behind = leaf.head
            leaf.head = ticket
        else:
            behind = after.next
            after.next = ticket
        ticket.next = behind
        if behind is None:
            leaf.tail = ticket
        else:
            behind.prev = ticket
        newest = self.newest
        ticket.older = newest
        ticket.newer = None
        if newest is None:
            self.oldest = ticket
            self.since = ticket.submitted_at
        else:
            newest.newer = ticket
        self.newest = ticket
        self.count += 1
        waiting = leaf.waiting = leaf.waiting + 1
        if waiting >= leaf.many:
            leaf.parent.backlog.note(leaf)
        if leaf is not customer:
            customer.waiting += 1
            if customer.waiting >= customer.many:
                customer.parent.backlog.note(customer)
        pool, expected_s = customer.pool, ticket.expected_s
        pool.waiting += 1
        if expected_s:
            pool.expected_s += expected_s
        else:
            pool.unguessed += 1
        if not customer.verified:
            pool.group.waiting += 1

    def remove(self, ticket: Ticket) -> None:
        """Remove a ticket from every list and count. The caller removes its flows from their rings, if need be."""
        leaf = ticket.flow
        customer = leaf.customer
        before, behind = ticket.prev, ticket.next
        if before is None:
            leaf.head = behind
        else:
            before.next = behind
            ticket.prev = None
        if behind is None:
            leaf.tail = before
        else:
            behind.prev = before
            ticket.next = None
        older, newer = ticket.older, ticket.newer
        if older is None:
            self.oldest = newer
        else:
            older.newer = newer
            ticket.older = None
        if newer is None:
            self.newest = older
        else:
            newer.older = older
            ticket.newer = None
        self.count -= 1
        waiting = leaf.waiting = leaf.waiting - 1
        if waiting < leaf.few:
            leaf.parent.backlog.note(leaf)
        if leaf is not customer:
            customer.waiting -= 1
            if customer.waiting < customer.few:
                customer.parent.backlog.note(customer)
        pool, expected_s = customer.pool, ticket.expected_s
        pool.waiting -= 1
        if not expected_s:
            pool.unguessed -= 1
        elif self.count:
            pool.expected_s -= expected_s
        if not self.count:
            pool.expected_s = 0.0  # sums of floats drift
        if not customer.verified:
            pool.group.waiting -= 1

    def newest_of(self, flow: Flow) -> Ticket | None:
        """Return a ticket that a flow would serve late: of its largest queue, or of one that came late."""
        ring = flow.ring
        if ring is None:
            return flow.head if flow.customer.newest_until else flow.tail
        child = ring.backlog.heaviest() or ring.latest()
        return self.newest_of(child) if child is not None else None


def choose_victim(waiting: Waiting, pools: Iterable[PoolState], arriving: Flow) -> Ticket | None:
    """Return a late ticket of the customer that exceeds its share most; None if that is the arriving one.

    That is the customer with the most waiting requests for its weight, in any pool. All unverified callers first count
    as one customer. So a million addresses with one request each make room for a verified customer, and a customer that
    floods the API makes room for all others.
    """
    own = (arriving.waiting + 1) / arriving.terms.weight
    worst, worst_load = None, own if arriving.verified else 0.0
    for pool in pools:
        heaviest = pool.ring.backlog.heaviest()
        if heaviest is not None and heaviest.waiting / heaviest.terms.weight > worst_load:
            worst, worst_load = heaviest, heaviest.waiting / heaviest.terms.weight
        if pool.group.waiting:
            crowd = pool.group.waiting / group_weight(pool, arriving)
            if crowd > worst_load:
                worst, worst_load = pool.group, crowd
    if worst is None:
        return None
    if not arriving.verified and not worst.verified:  # among unverified callers, compare their own backlogs
        assert worst.ring is not None
        worst = worst.ring.backlog.heaviest()
        if worst is None or own >= worst.waiting / worst.terms.weight:
            return None
    return waiting.newest_of(worst)
