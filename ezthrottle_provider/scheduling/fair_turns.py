"""A fair semaphore. Like the scheduler it only decides: time is an argument, and the caller locks and wakes.

1. The next place goes to the waiting customer that holds least for its weight, and within a group to such a member.
   Those that hold nothing take turns.
2. A customer's oldest request goes first, so that what has begun also ends.
3. Heavy customers leave a reserve (``headroom.py``).
4. A request that holds a connection may use the reserve, since it has to go on to return it.

Only as many holders as there are places can hold one, and of the others only the first in line is looked at. So the
cost of a decision does not grow with the number of customers.
"""

from __future__ import annotations

import enum
from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from itertools import count
from typing import Final

from .callers import Caller
from .headroom import CONTESTED_PART, Headroom, is_alone
from .holders import Holder, Holders, Holding


class ClaimState(enum.Enum):
    WAITING = 0  # to GRANTED or ENDED
    GRANTED = 1  # to ENDED
    ENDED = 2


_WAITING: Final = ClaimState.WAITING
_GRANTED: Final = ClaimState.GRANTED
_ENDED: Final = ClaimState.ENDED


@dataclass(slots=True, eq=False)
class Borrower:
    """A request, as all semaphores see it."""

    since: float  # the lower, the sooner its turn among the requests of its customer
    connections: int = 0  # that it holds, in all semaphores that count such

    def named_account(self) -> str:
        """Return the account that the app has named for the request by now, or "". It is only shown."""
        return ""


class PlaceClaim(Holding):
    """One wish for a place.

    If it is not ``is_limited``, it counts for no customer, and ``caller`` only says whose it is. If it
    ``may_use_reserve``, it still waits for its customer's turn.
    """

    __slots__ = ("borrower", "is_limited", "may_use_reserve", "state", "wake")

    state: ClaimState
    wake: Callable[[], object] | None  # belongs to the code that waits

    def __init__(self, borrower: Borrower, caller: Caller | None, route: str, is_limited: bool) -> None:
        self.borrower = borrower
        self.caller = caller
        self.route = route
        self.is_limited = is_limited
        self.may_use_reserve = not is_limited or borrower.connections > 0

    @property
    def is_waiting(self) -> bool:
        return self.state is _WAITING


@dataclass(slots=True, eq=False, repr=False)
class _Waiters:
    """What waits at one holder: claims at a leaf, and members at any other."""

    # A heap of (whether it must leave the reserve, the age of its request, a tie-breaker, the claim). Ended claims
    # are removed when they reach the top.
    claims: list[tuple[bool, float, int, PlaceClaim]] = field(default_factory=list)
    privileged: int = 0  # the claims at or below it that may use the reserve
    # The members that hold nothing, and those that hold something. The former have a line for those with a privileged
    # claim, and one for those whose long request has had to let short ones pass.
    idle_privileged: OrderedDict[Holder, None] = field(default_factory=OrderedDict)
    idle_long: OrderedDict[Holder, None] = field(default_factory=OrderedDict)
    idle: OrderedDict[Holder, None] = field(default_factory=OrderedDict)
    holding: OrderedDict[Holder, None] = field(default_factory=OrderedDict)

    @property
    def lines(self) -> tuple[OrderedDict[Holder, None], ...]:
        return self.idle_privileged, self.idle_long, self.idle, self.holding


class FairTurns:
    """The places of one pool. ``are_connections``: a request keeps such a place while it asks for others."""

    def __init__(self, size: int, *, are_connections: bool = True) -> None:
        self.size = size  # call ``dispatch`` after a change
        self.unverified_share = 0.2
        self.holders = Holders()
        self.headroom = Headroom(self.holders, lends=False)
        self._connections_per_place = int(are_connections)
        self._waiters: dict[Holder, _Waiters] = {}
        self._numbers = count()

    @property
    def in_use(self) -> int:
        return self.holders.root.held

    @property
    def waiting(self) -> int:
        return self.holders.root.waiting

    def take_at_once(self, now: float, claim: PlaceClaim) -> bool:
        """Grant a new claim if nobody waits and the rules allow it. Otherwise call ``enqueue`` or ``force`` next."""
        holders = self.holders
        caller = claim.caller
        claim.holder = holders.find(now, caller) if claim.is_limited and caller is not None else holders.outside
        root = holders.root
        if root.waiting or root.held >= self.size:
            return False
        if root.held >= self.size * CONTESTED_PART and not self._admits(now, claim):
            return False
        self.force(now, claim)
        return True

    def enqueue(self, now: float, claim: PlaceClaim) -> list[PlaceClaim]:
        """Let a claim wait. Return the claims that are granted, which may include this one."""
        claim.state = _WAITING
        self._count_waiting(claim, 1)
        entry = (not claim.may_use_reserve, claim.borrower.since, next(self._numbers), claim)
        heappush(self._waiters[claim.holder].claims, entry)
        return self.dispatch(now)

    def force(self, now: float, claim: PlaceClaim) -> None:
        """Grant a claim that is not in line, even if no place is free."""
        self.holders.take(now, claim)
        claim.borrower.connections += self._connections_per_place
        if self._waiters:
            self._file(claim.holder)
        claim.state = _GRANTED

    def overdraw(self, now: float, claim: PlaceClaim) -> None:
        """Grant a claim that still waits, even if no place is free."""
        if claim.state is _WAITING:
            self._leave_line(claim)
            self.force(now, claim)

    def privilege(self, now: float, claim: PlaceClaim) -> list[PlaceClaim]:
        """Let a claim that waits use the reserve. Return the claims that are granted."""
        if claim.state is not _WAITING or claim.may_use_reserve:
            return []
        self._leave_line(claim)
        claim.may_use_reserve = True
        return self.enqueue(now, claim)

    def end(self, now: float, claim: PlaceClaim) -> list[PlaceClaim]:
        """Give a place back, or leave the line; repeats do nothing. Return the claims that are granted as a result."""
        if claim.state is _WAITING:
            self._leave_line(claim)
            claim.state = _ENDED
        elif claim.state is _GRANTED:
            leaf = claim.holder
            claim.state = _ENDED
            claim.borrower.connections -= self._connections_per_place
            self.holders.give_back(claim)
            # A customer with a backlog takes what it gets, which says nothing about what it needs.
            self.holders.measure(now, leaf, claim.route, now - claim.taken_at, places=0 if leaf.waiting else 1)
            if self._waiters:
                self._file(leaf)
        return self.dispatch(now) if self._waiters else []

    def dispatch(self, now: float) -> list[PlaceClaim]:
        """Grant the claims whose turn it is, and return them. The reserve changes with time, so call this at times."""
        granted = []
        root = self.holders.root
        while root.waiting and root.held < self.size and (claim := self._next_claim(now, root)) is not None:
            self.overdraw(now, claim)
            self._send_to_back(claim.holder)
            granted.append(claim)
        return granted

    def abandon(self) -> None:
        """Mark all claims as ended, so that none comes back to a semaphore that takes this one's place."""
        waiting = [entry[-1] for waiters in self._waiters.values() for entry in waiters.claims]
        for claim in (*self.holders.holdings, *waiting):
            assert isinstance(claim, PlaceClaim)
            claim.state = _ENDED

    def is_alone(self, now: float, claim: PlaceClaim) -> bool:
        return is_alone(now, claim.holder)

    def waiting_claims(self) -> Iterator[tuple[PlaceClaim, int]]:
        """Yield a claim of each holder that waits, with the number of its claims. This needs no lock."""
        for holder, waiters in tuple(self._waiters.items()):
            for *_, claim in waiters.claims[:1]:
                yield claim, holder.waiting

    def _admits(self, now: float, claim: PlaceClaim) -> bool:
        # A request may have got its first connection since it began to wait for this one.
        if claim.may_use_reserve or claim.borrower.connections:
            return True
        return self.headroom.admits(now, claim.holder, claim.route, self.size)

    # -- the order -----------------------------------------------------------------------------------------------

    def _next_claim(self, now: float, holder: Holder) -> PlaceClaim | None:
        """Return the first claim at or below a holder that may have a place."""
        waiters = self._waiters[holder]
        if waiters.claims:
            claim = self._first_claim(holder)
            return claim if self._admits(now, claim) else None

        for member in self._members_in_turn(now, waiters):
            if (found := self._next_claim(now, member)) is not None:
                return found
        return None

    def _first_claim(self, leaf: Holder) -> PlaceClaim:
        claims = self._waiters[leaf].claims
        while claims[0][-1].state is not _WAITING:
            heappop(claims)
        return claims[0][-1]

    def _members_in_turn(self, now: float, waiters: _Waiters) -> Iterator[Holder]:
        # The reserve treats the members of one line alike, so the first stands for the rest.
        for line in (waiters.idle_privileged, waiters.idle_long, waiters.idle):
            while line:
                first = next(iter(line))
                if first.held:
                    # It has adopted places since it was filed.
                    self._file(first)
                elif line is waiters.idle and self._waits_with_long_request(now, first):
                    waiters.idle_long[first] = line.pop(first)
                else:
                    yield first
                    break
        yield from sorted(waiters.holding, key=lambda member: member.held / self._weight_of(member, waiters))

    def _waits_with_long_request(self, now: float, holder: Holder) -> bool:
        """Return whether a holder must let short requests pass. A group must if it has nothing else to run."""
        if not self._waiters[holder].claims:
            return self._next_claim(now, holder) is None and bool(self._waiters[holder].idle_long)
        claim = self._first_claim(holder)
        is_long = self.headroom.has_too_many_long(now, holder, claim.route, self.size)
        return is_long and not self._admits(now, claim)

    def _weight_of(self, member: Holder, beside: _Waiters) -> float:
        if not member.is_unverified_group:
            return member.limits.weight

        addresses = self._waiters[member]
        weight = float(sum(map(len, addresses.lines)))
        verified = sum(other.limits.weight for other in beside.holding if other is not member)
        share = self.unverified_share
        return min(weight, share / (1.0 - share) * verified) if verified and share < 1.0 else weight

    def _send_to_back(self, leaf: Holder) -> None:
        """Let those take turns that hold equally much."""
        member = leaf
        while (parent := member.parent) is not None:
            if member.waiting:
                self._waiters[parent].holding.move_to_end(member)
            member = parent

    def _leave_line(self, claim: PlaceClaim) -> None:
        """The caller writes the claim's next state. Its waiter reads that without a lock, so there is none between."""
        self._count_waiting(claim, -1)

        # Claims that time out behind one that does not would otherwise pile up.
        leaf = claim.holder
        if leaf.waiting and len(claims := self._waiters[leaf].claims) > 2 * leaf.waiting + 16:
            claims[:] = [entry for entry in claims if entry[-1].state is _WAITING]
            heapify(claims)

    def _count_waiting(self, claim: PlaceClaim, change: int) -> None:
        holder: Holder | None = claim.holder
        while holder is not None:
            if not holder.waiting:
                self._waiters[holder] = _Waiters()
            holder.waiting += change
            self._waiters[holder].privileged += change * claim.may_use_reserve
            if not holder.waiting:
                del self._waiters[holder]
            holder = holder.parent
        self._file(claim.holder)

    def _file(self, leaf: Holder) -> None:
        """Put a leaf and its groups into the lines that fit what they hold now. Who stays in a line keeps its place."""
        member = leaf
        while (parent := member.parent) is not None:
            waiters = self._waiters.get(parent)
            if waiters is not None:
                wanted = self._line_for(member, waiters)
                for line in waiters.lines:
                    if line is wanted:
                        line[member] = None
                    else:
                        line.pop(member, None)
            member = parent

    def _line_for(self, member: Holder, waiters: _Waiters) -> OrderedDict[Holder, None] | None:
        if not member.waiting:
            return None
        if member.held:
            return waiters.holding
        if self._waiters[member].privileged:
            return waiters.idle_privileged
        return waiters.idle_long if member in waiters.idle_long else waiters.idle
