"""Keeps the reserve of a pool's total together with the other processes (``SharedReserve``). No I/O.

In each sync a process tells Redis who holds its slots, and applies for passes. From the counts of all processes it
divides the limit into open slots and the reserve. The open slots are the leases ``o/<pool>`` (for one customer) and
``a/<pool>`` (for all). If processes differ on their number, the lowest applies.

Every request also needs a slot of the lease ``t/<pool>``, which alone keeps the total, also beside older releases. A
process asks for those only as far as it has open slots and passes, so the last slots are leased to nobody.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from functools import lru_cache
from hashlib import blake2b
from heapq import nlargest
from itertools import islice
from math import inf
from typing import Final, TypeVar

from ezthrottle_provider.scheduling import Pool, Scheduler, Ticket
from ezthrottle_provider.scheduling.allowances import Lease
from ezthrottle_provider.scheduling.callers import NO_KEY
from ezthrottle_provider.scheduling.protection.reserves.holders import Holder
from ezthrottle_provider.scheduling.protection.reserves.reserve import (
    ALONE_S,
    QUICK_S,
    has_stopped,
    is_quick,
    reserve_for,
)
from ezthrottle_provider.scheduling.protection.reserves.shared_reserve import Applicant, Division, SharedReserve
from ezthrottle_provider.scheduling.protection.rules import protection_of
from ezthrottle_provider.scheduling.seam import Parked

from .pass_messages import Application, LastCaller, PassReply, PassRequest

K = TypeVar("K")
V = TypeVar("V")

# A message names at most this many rivals and keys, the largest. The others hold little, and so keep nobody out.
_MAX_NAMED: Final = 48
# It has the applications of this many customers and groups, and this many in all. The others follow in the next ones.
_MAX_GROUPS: Final = 16
_MAX_APPLICATIONS: Final = 32
# A pass is given back if another limit keeps its request from starting for this long.
_UNUSED_PASS_S: Final = 0.25
# Older counts say nothing about who is there now.
_COUNTS_VALID_S: Final = 1.0
_LOAD_UNITS: Final = 100  # per slot
_NAME_BYTES: Final = 6  # Lua's numbers hold 53 bits


class PassSync:
    """Builds the pass requests of one pool, says which leases it needs, and applies the replies."""

    def __init__(self, scheduler: Scheduler, pool: Pool, reserve: SharedReserve, process: str) -> None:
        self.reserve = reserve
        # (name, lease, running requests, usable slots) of the three leases, as of the last ``build_request``
        self.limits: list[tuple[str, Lease, int, int]] = []
        self._scheduler = scheduler
        self._pool = pool
        self._process = process

        self._counts: PassReply | None = None  # the last reply
        self._counted_at = -inf
        self._sent_at = -inf
        self._sent_wanted = 0
        self._is_registered = False  # Redis counts something for this process
        self._is_short = False  # it gets fewer open slots than it could fill

        # Of the pending message:
        self._applicants: list[tuple[Holder, Ticket]] = []
        self._expected = (0, 0, 0)  # the two open leases and the passes for which it asks slots of the total

    def build_request(
        self, now: float, *, sequence: int, ttl_ms: int, processes: int, may_ask: bool
    ) -> PassRequest | None:
        """Return the next message, and set ``limits``; None if there is nothing to tell."""
        reserve = self.reserve
        reserve.needs_sync = False
        self._is_short &= may_ask
        self._drop_unused_passes(now)
        waiting = self._next_applicants()

        rivals = dict.fromkeys(reserve.rival_of(now, one.holder) for one in reserve.holders.holdings)
        rivals |= dict.fromkeys(reserve.rival_of(now, leaf) for leaf, _ in waiting)
        heaviest = max(rivals, key=_demand, default=None)
        self._divide(now, heaviest, has_headroom=reserve.needs_headroom(now, rivals))

        # A pass is asked for together with open slots. Else a wave would get one here, and all open slots elsewhere.
        may_apply = may_ask and self._is_informed(now)
        applications, expected_passes = self._apply_for_passes(now, waiting if may_apply else [])
        used = self._plan_leases(now, list(rivals), processes=processes, expected_passes=expected_passes)

        is_active = bool(rivals or reserve.for_one.held or reserve.for_all.held or reserve.total.held)
        if not is_active and not self._is_registered:
            return None
        self._is_registered = is_active
        self._sent_wanted = self._pool.in_flight + self._pool.waiting
        counts = (("used", used), ("wanted", self._sent_wanted), *self._count_holders(now, heaviest))
        last_caller = self._last_caller()
        self._sent_at = now
        size = reserve.total.limit
        return PassRequest(self._pool.name, self._process, sequence, ttl_ms, size, counts, last_caller, applications)

    def apply_reply(self, now: float, reply: PassReply) -> bool:
        """Apply a reply, after that of the leases. Return whether the next sync is urgent."""
        reserve = self.reserve
        was_informed = self._is_informed(self._sent_at)
        self._counts = reply
        self._counted_at = now
        reserve.is_in_line = reply.is_in_line
        reserve.is_exhausted = reply.wanted >= reserve.division.for_one
        reserve.holders.note_rival_elsewhere(now - reply.group_changed_ms / 1000)
        if reserve.largest is not None and _number_of(reserve.largest) != reply.largest:
            reserve.largest = None

        parking = self._scheduler.parking
        for (leaf, ticket), passes in zip(self._applicants, reply.passes, strict=True):
            if passes:
                reserve.passes.setdefault(leaf, []).extend([now] * passes)
            for flow in (ticket.flow, ticket.flow.customer):
                if flow.parked == Parked.RESERVED:
                    parking.unpark(flow, self._pool)
        self._applicants = []
        protection_of(self._pool).unpark_reserved()
        reserve.move_to_open_slots(now)

        # The lease on the total follows the open ones and the passes, so it is those that tell whether it is short.
        open_leases = (reserve.for_one, reserve.for_all)
        granted = (*(lease.allowed(now) for lease in open_leases), sum(reply.passes))
        has_followed = was_informed and self._expected == granted
        if has_followed:
            self._is_short = any(lease.is_short or lease.requested == lease.limit for lease in open_leases)
        reserve.total.is_short |= self._is_short and self._pool.waiting > 0

        if now < reserve.total.frozen_until:
            return False
        return reserve.needs_sync or (self._pool.waiting > 0 and not has_followed)

    def _is_informed(self, now: float) -> bool:
        return now - self._counted_at < _COUNTS_VALID_S

    # -- the open part -------------------------------------------------------------------------------------------

    def _divide(self, now: float, heaviest: Holder | None, *, has_headroom: bool) -> None:
        """Size the reserve by the load of all but the rival that holds most, or is about to."""
        reserve = self.reserve
        size = reserve.total.limit
        counts = self._counts
        if counts is None:
            reserve.division = Division.of(size, 0)
            return

        changed_at = max(reserve.holders.caller_changed_at, self._counted_at - counts.caller_changed_ms / 1000)
        if now - changed_at >= ALONE_S:
            reserve.division = Division.of(size, 0, long_passes=counts.long_passes)
            return

        own_load = counts.largest_load / _LOAD_UNITS
        is_stuck = False
        if heaviest is not None and _number_of(heaviest) == counts.largest:
            reserve.largest = heaviest
            is_stuck = any(has_stopped(now, use) for use in heaviest.steps.values())
        elif heaviest is not None and heaviest.waiting > max(1, counts.largest_held):
            own_load = min(own_load, heaviest.load.at(now))

        load = max(0.0, counts.load / _LOAD_UNITS - own_load)
        kept = reserve_for(load, size, measured_s=counts.measured_ms / 1000, is_stuck=is_stuck)
        reserve.division = Division.of(size, kept, long_passes=counts.long_passes, has_headroom=has_headroom)

    def _plan_leases(self, now: float, rivals: list[Holder], *, processes: int, expected_passes: int) -> int:
        """Set ``limits``, and return the slots of the total that this process may fill."""
        reserve = self.reserve
        pool = self._pool
        for_one, for_all, total = reserve.for_one, reserve.for_all, reserve.total
        busy = pool.in_flight + pool.waiting
        on_pass = len(reserve.on_pass)

        holdings = reserve.holders.holdings
        in_open_slots = Counter(reserve.rival_of(now, one.holder) for one in holdings if one not in reserve.on_pass)
        of_one = max(in_open_slots.values(), default=0)
        of_all = in_open_slots.total()
        _set_limit(for_one, reserve.division.for_one, running=of_one)
        _set_limit(for_all, reserve.division.for_all, running=of_all)

        # Spare slots save the next request a sync, but must not keep others waiting.
        is_scarce = for_one.is_scarce = for_all.is_scarce = total.is_scarce = self._is_scarce(now, busy, processes)
        spare = 1 if busy and not is_scarce else 0
        is_informed = self._is_informed(now)

        # Each lease is asked only for what the one before is expected to allow.
        one_wants = min(max(map(_demand, rivals), default=0) + spare, pool.slots) if is_informed else of_one
        one_gets = min(one_wants, for_one.allowed(now) if is_scarce else for_one.limit)
        held_back = sum(min(rival.waiting, max(0, _demand(rival) - one_gets)) for rival in rivals)
        # Beside a customer that is held back, the others get a spare slot out of those that it must leave.
        if held_back and for_all.limit > for_one.limit:
            spare = 1
        all_want = min(busy + spare - held_back, pool.slots) if one_gets else of_all
        all_get = min(all_want, for_all.allowed(now) if _is_denied(now, for_all) else for_all.limit)
        self._expected = (one_gets, all_get, expected_passes)

        in_open = max(of_all, min(all_get, all_want - on_pass))
        used = in_open + on_pass + sum(map(len, reserve.passes.values()))
        self.limits = [
            ("o/" + pool.name, for_one, of_one, one_wants),
            ("a/" + pool.name, for_all, of_all, all_want),
            ("t/" + pool.name, total, pool.in_flight, min(used + expected_passes, pool.slots)),
        ]
        return used

    def _is_scarce(self, now: float, busy: int, processes: int) -> bool:
        """Return whether the open slots may not suffice for all requests, and a spare one in each process."""
        reserve = self.reserve
        if self._counts is None or not self._is_informed(now):
            return True
        if _is_denied(now, reserve.for_one) or _is_denied(now, reserve.for_all):
            return True
        return self._counts.wanted - self._sent_wanted + busy + processes > reserve.division.for_all

    # -- passes --------------------------------------------------------------------------------------------------

    def _drop_unused_passes(self, now: float) -> None:
        passes = self.reserve.passes
        for leaf in tuple(passes):
            passes[leaf] = [at for at in passes[leaf] if now - at < _UNUSED_PASS_S][: leaf.waiting]
            if not passes[leaf]:
                del passes[leaf]

    def _next_applicants(self) -> list[tuple[Holder, Applicant]]:
        groups = _take_turns(self.reserve.applicants, _MAX_GROUPS)
        return [one for _, members in groups for one in _take_turns(members, _MAX_APPLICATIONS // len(groups))]

    def _apply_for_passes(
        self, now: float, waiting: list[tuple[Holder, Applicant]]
    ) -> tuple[tuple[Application, ...], int]:
        """Return the applications, and how many passes they are likely to get."""
        reserve = self.reserve
        pool = self._pool
        room = pool.limit - pool.in_flight
        applications = []
        newcomers = 0
        self._applicants = []
        for leaf, applicant in waiting:
            ticket: Ticket = next(iter(applicant.requests))
            wanted = min(leaf.waiting, room) - len(reserve.passes.get(leaf, ()))
            if wanted > 0 and not self._waits_for_other_limit(ticket):
                applications.append(self._application(now, leaf, ticket, wanted))
                self._applicants.append((leaf, ticket))
                newcomers += not applicant.has_asked and not leaf.held
                applicant.has_asked = True

        likely = 0 if reserve.is_in_line else min(newcomers, max(1, reserve.division.reserve))
        return tuple(applications), likely

    def _waits_for_other_limit(self, ticket: Ticket) -> bool:
        customer = ticket.flow.customer
        if any(flow.parked not in (Parked.NONE, Parked.RESERVED) for flow in (customer, customer.contender)):
            return True
        waits = protection_of(self._pool).app_pool_waits
        return waits.is_active and waits.is_stalled(ticket.caller, ticket.request_class.route)

    def _application(self, now: float, leaf: Holder, ticket: Ticket, wanted: int) -> Application:
        division = self.reserve.division
        rival = self.reserve.rival_of(now, leaf)
        use = rival.steps.get(ticket.request_class.route)
        return Application(
            rival=_number_of(rival),
            key=_number_of_key(ticket.caller.key),
            wanted=wanted,
            leave=1 if use is not None and is_quick(now, use) else max(1, division.reserve),
            # Even with all open slots, a rival leaves one.
            most=max(0, division.reserve - 1),
            # One credential must not shut out the others of its address, which could then never be named.
            most_by_key=division.reserve // 2 if leaf.is_credential and ticket.caller.key != NO_KEY else 0,
        )

    # -- what the others are told --------------------------------------------------------------------------------

    def _count_holders(self, now: float, heaviest: Holder | None) -> Iterator[tuple[str, int]]:
        reserve = self.reserve
        held = Counter[Holder]()
        passes = Counter[Holder]()
        by_key = Counter[str]()
        for holding in reserve.holders.holdings:
            rival = reserve.rival_of(now, holding.holder)
            held[rival] += 1
            passes[rival] += holding in reserve.on_pass
            by_key[NO_KEY if holding.caller is None else holding.caller.key] += 1
        for leaf, unused in reserve.passes.items():
            held[reserve.rival_of(now, leaf)] += len(unused)
            passes[reserve.rival_of(now, leaf)] += len(unused)
        del by_key[NO_KEY]

        for rival in nlargest(_MAX_NAMED, held, key=lambda one: (passes[one], held[one])):
            yield f"h{_number_of(rival)}", held[rival]
            yield f"p{_number_of(rival)}", passes[rival]
        for key, slots in by_key.most_common(_MAX_NAMED):
            yield f"k{_number_of_key(key)}", slots

        yield "long", sum(now - one.taken_at > QUICK_S for one in reserve.on_pass)
        yield "load", round(reserve.holders.load.at(now) * _LOAD_UNITS)
        for rival in {one for one in (heaviest, reserve.largest) if one is not None}:
            yield f"l{_number_of(rival)}", round(rival.load.at(now) * _LOAD_UNITS)

    def _last_caller(self) -> LastCaller:
        holders = self.reserve.holders
        group = leaf = holders.root.last_member
        if group is None or leaf is None:
            return LastCaller()
        while leaf.last_member is not None:
            leaf = leaf.last_member
        return LastCaller(
            _number_of(group),
            _number_of(leaf),
            _number_of_key(holders.root.last_key),
            is_new_group=holders.group_changed_at > self._sent_at,
            is_new_caller=holders.caller_changed_at > self._sent_at,
        )


def _set_limit(lease: Lease, limit: int, *, running: int) -> None:
    # Redis cuts a lease to a limit that has fallen. If the limit rose again, it would lease slots that are in use.
    uncovered = max(0, running - lease.held)
    lease.limit = min(limit, max(1, lease.held, limit - uncovered))


def _is_denied(now: float, lease: Lease) -> bool:
    return lease.allowed(now) < lease.requested


def _demand(rival: Holder) -> int:
    return rival.held + rival.waiting


def _take_turns(table: dict[K, V], number: int) -> list[tuple[K, V]]:
    """Return the first entries of a table. If it has more, these move to its end."""
    first = list(islice(table.items(), number))
    if len(table) > number:
        for key, _ in first:
            table[key] = table.pop(key)
    return first


def _number_of(holder: Holder) -> int:
    return _digest("\n".join(one.name for one in holder.lineage()))


def _number_of_key(key: str) -> int:
    return 0 if key == NO_KEY else _digest(key)


@lru_cache(maxsize=1024)
def _digest(name: str) -> int:
    """Return a number above 0 that is the same in all processes."""
    return 1 + int.from_bytes(blake2b(name.encode(errors="replace"), digest_size=_NAME_BYTES).digest())
