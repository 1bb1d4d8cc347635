"""The reserve of ``max_concurrent_total``, which all processes keep together. ``reserve.py`` has that of one process.

A process sees only its own requests, and what it hears of the others is a sync old. So no rule rests on hearsay alone.

1. All but the last slots, the headroom, are *open*, and leased like any limit. A process has two such leases: on the
   slots that any one customer may hold there, and on those that all may hold together. So however their requests are
   spread, one customer leaves the reserve, and several leave the headroom.
2. The headroom is never leased. A request that finds no open slot needs a *pass*, which Redis grants for one start,
   after counting what its customer holds in all processes (``sharing/lua/passes.lua``).
3. Passes that are held for long are taken from the open slots, so that the headroom becomes free again.
4. Room is kept only for somebody. A customer that has been alone in all processes for a minute gets every slot. So do
   several together, while their requests are quick and no customer of the last minute is *away*, without a request.
5. While Redis is down, a process has a fixed part of the limit, and keeps the reserve of that by the rules for one
   process. If one customer's long requests hold all of this part, there is one more slot for the others.
6. Without any Redis, the limit applies to each worker. But beside others, one customer gets only its worker's part of
   it, less a reserve.

Unlike in one process, quick requests alone do not open the reserve to a heavy customer: its slots would come back in
other processes than those in which they are needed. A *rival* is the holder that counts as one customer.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Hashable, Iterable
from math import ceil
from typing import Any, Final

from msgspec import Struct, field

from ezthrottle_provider.scheduling.allowances import Lease
from ezthrottle_provider.scheduling.callers import NO_KEY, Caller

from .holders import Holder, Holders, Holding
from .reserve import ALONE_S, QUICK_S, Reserve, competing, headroom_of, is_quick, least_reserve

# One for the first pass of a customer that then takes the open part elsewhere, and one for the others.
_MIN_RESERVE: Final = 2
# This many customers are remembered as away. One is enough to keep the headroom.
_MAX_AWAY: Final = 64


class Division(Struct, frozen=True):
    """How the slots of a limit are divided, over all processes."""

    reserve: int  # what a customer leaves to the others
    headroom: int  # what several heavy customers together leave
    for_one: int  # the open slots of one customer
    for_all: int  # those of all customers together; at least ``for_one``

    @classmethod
    def of(cls, size: int, reserve: int, *, long_passes: int = 0, has_headroom: bool = True) -> Division:
        """Divide ``size`` slots. A ``reserve`` of 0 is that of a customer that is alone."""
        headroom = 0
        if reserve:
            reserve = max(_MIN_RESERVE, reserve)
        if reserve and has_headroom:
            # Half of that in one process, since each start in it costs syncs.
            headroom = max(_MIN_RESERVE, ceil(headroom_of(reserve, size) / 2))
        for_all = max(1, size - headroom - long_passes)
        return cls(reserve, headroom, for_one=min(size - reserve, for_all), for_all=for_all)


class Applicant(Struct, eq=False):
    """The waiting requests of one customer or credential."""

    requests: dict[Any, None] = field(default_factory=dict)  # the scheduler's tickets, the oldest first
    has_asked: bool = False  # for a pass


class SharedReserve:
    """Decides who may take a slot of ``total``, this process's lease on the limit. ``SlotReserve`` calls it."""

    def __init__(self, total: Lease) -> None:
        self.total = total
        self.unshared_workers = 1  # without any Redis, those of this server
        self.for_one = Lease(total.limit)  # the open slots that any one customer may hold here
        self.for_all = Lease(total.limit)  # those that all may hold together
        self.division = Division.of(total.limit, 0)
        self.holders = Holders(trusts_first=True)
        self.on_pass: dict[Holding, None] = {}  # the places that are not open ones
        # By the customer or group at the top of the tree, so that a group of thousands hides no customer.
        self.applicants: dict[Holder, dict[Holder, Applicant]] = {}
        self.passes: dict[Holder, list[float]] = {}  # by leaf, when each unused one was granted

        # ``sharing/exchange/passes.py`` sets these:
        self.largest: Holder | None = None  # the rival that holds most in all processes, if it has been seen here
        self.is_in_line = False  # no pass was free, and Redis wakes this process for the next one
        self.is_exhausted = False  # the requests in all processes want as much as one customer may hold
        self.needs_sync = False

        self._holdings: dict[Hashable, Holding] = {}
        self._waiting: dict[Hashable, Holder] = {}
        self._own_part = Reserve(self.holders)
        self._away: OrderedDict[Hashable, float] = OrderedDict()  # when their last request here ended, the latest last

    def rival_of(self, now: float, leaf: Holder) -> Holder:
        return competing(now, leaf) or leaf

    def admits(self, now: float, caller: Caller, route: str) -> bool:
        """Return whether a request may start. Whether ``total`` has a free slot is for the caller to check."""
        leaf = self.holders.find(now, caller)
        if self.unshared_workers > 1 and self._has_its_part(now, leaf):
            return False
        if self.total.degraded_limit is not None:
            return self._admits_to_own_part(now, leaf, route, self.total.degraded_limit)
        return leaf in self.passes or self._is_open(now, self.rival_of(now, leaf).held + 1)

    def _is_open(self, now: float, held: int) -> bool:
        """Return whether one more open slot may be used, by a rival that would then hold this many slots."""
        in_use = self.holders.root.held - len(self.on_pass)
        return held <= self.for_one.allowed(now) and in_use < self.for_all.allowed(now)

    def needs_headroom(self, now: float, rivals: Iterable[Holder]) -> bool:
        """Return whether the ``rivals`` that hold or want slots here must leave the headroom free (rule 4)."""
        is_somebody_away = bool(self._away) and now - next(reversed(self._away.values())) < ALONE_S
        return is_somebody_away or not all(_has_been_quick(now, rival) for rival in rivals)

    def holds_back(self, now: float, threads: int) -> bool:
        """Return whether requests may wait for long, on some of this many ``threads``, which other customers need."""
        if self.total.degraded_limit is None:
            return self.is_exhausted and self.division.reserve > 0
        changed_at = max(self.holders.caller_changed_at, self.holders.root.member_changed_at)
        return self.total.degraded_limit // self.unshared_workers < threads and now - changed_at < ALONE_S

    # -- running requests ----------------------------------------------------------------------------------------

    def note_start(self, now: float, request: Hashable, caller: Caller, route: str) -> None:
        # ``keep_shared_reserve`` reports the running requests, which this reserve may know already.
        if request in self._holdings:
            return
        holding = self._holdings[request] = Holding()
        holding.caller = caller
        holding.route = holding.step = route
        leaf = holding.holder = self.holders.find(now, caller)
        self._away.pop(_identity(caller, leaf), None)

        # A start in an open slot uses up a pass too, or a heavy customer would get both.
        if leaf in self.passes:
            self.passes[leaf].pop()
            if not self.passes[leaf]:
                del self.passes[leaf]
            if not self._is_open(now, self.rival_of(now, leaf).held + 1):
                self.on_pass[holding] = None

        self.holders.take(now, holding)
        self._own_part.note_taken(now, holding)

    def note_release(self, now: float, request: Hashable) -> None:
        holding = self._holdings.pop(request, None)
        if holding is None:
            return
        self.holders.give_back(holding)
        self._own_part.note_given_back(holding)

        leaf = holding.holder
        if not leaf.held and not leaf.waiting:
            self._note_away(now, _identity(holding.caller, leaf))

        is_recalled = self.for_one.held > self.for_one.target or self.for_all.held > self.for_all.target
        is_surplus = is_recalled or (self.total.is_scarce and not self._waiting)
        if is_surplus or holding in self.on_pass:
            self.needs_sync = True
        self.on_pass.pop(holding, None)

    def _note_away(self, now: float, customer: Hashable) -> None:
        self._away[customer] = now
        self._away.move_to_end(customer)
        if len(self._away) > _MAX_AWAY:
            self._away.popitem(last=False)

    def note_end(self, now: float, caller: Caller, route: str, held_s: float, *, requests: int) -> None:
        self.holders.measure(now, self.holders.find(now, caller), route, held_s, places=requests)
        self._own_part.note_duration(now, held_s)

    def move_to_open_slots(self, now: float) -> None:
        """Let running requests give their passes back, as far as the leases have open slots for them."""
        for holding in tuple(self.on_pass):
            if self._is_open(now, self.rival_of(now, holding.holder).held):
                del self.on_pass[holding]
                self.needs_sync = True

    # -- waiting requests ----------------------------------------------------------------------------------------

    def note_queued(self, now: float, request: Hashable, caller: Caller) -> None:
        leaf = self._waiting[request] = self.holders.find(now, caller)
        lineage = leaf.lineage()
        for holder in lineage:
            holder.waiting += 1

        applicants = self.applicants.setdefault(lineage[-1], {})
        if leaf not in applicants:
            applicants[leaf] = Applicant()
        applicants[leaf].requests[request] = None

        may_get_pass = leaf.waiting == 1 and not self.is_in_line
        if may_get_pass or not self.total.is_short:
            self.needs_sync = True

    def note_unqueued(self, request: Hashable) -> None:
        leaf = self._waiting.pop(request, None)
        if leaf is None:
            return
        lineage = leaf.lineage()
        for holder in lineage:
            holder.waiting -= 1

        applicants = self.applicants[lineage[-1]]
        del applicants[leaf].requests[request]
        if not leaf.waiting:
            del applicants[leaf]
        if not applicants:
            del self.applicants[lineage[-1]]

    # -- without Redis -------------------------------------------------------------------------------------------

    def _has_its_part(self, now: float, leaf: Holder) -> bool:
        """Apply rule 6. The credentials of an address may be as many customers."""
        size = self.total.limit
        for_one = size - max(_MIN_RESERVE, least_reserve(now, self.holders, size))
        return competing(now, leaf) is not None and leaf.held >= max(1, for_one // self.unshared_workers)

    def _admits_to_own_part(self, now: float, leaf: Holder, route: str, part: int) -> bool:
        if self.holders.root.held < part:
            return self._own_part.admits(now, leaf, route, part)
        rival = competing(now, leaf)
        return rival is not None and not rival.held and rival is not self.largest

    def tick(self, now: float) -> None:
        """Apply the second half of rule 5."""
        part = self.total.degraded_limit
        if part is None:
            return
        long = Counter(self.rival_of(now, one.holder) for one in self.holders.holdings if now - one.taken_at > QUICK_S)
        most = max(long.values(), default=0)
        self.total.beyond_part = most + 1 - part if most >= part else 0


def _identity(caller: Caller | None, leaf: Holder) -> Hashable:
    """Return what a customer is recognised by when it returns. Its holder changes once its key has been looked up."""
    return leaf if caller is None or caller.key == NO_KEY else caller.key


def _has_been_quick(now: float, rival: Holder) -> bool:
    """Return whether a rival has had requests within the last minute, and only on routes that are quick."""
    recent = [use for use in rival.steps.values() if use.holdings or now - use.returned_at < ALONE_S]
    return bool(recent) and all(is_quick(now, use) for use in recent)
