"""The rules that protect one pool, in the order in which they apply. They answer the questions of ``seam.py``.

A request for which a slot is free is *blocked* if

1. its customer's long requests fill their bulkhead (``long_requests/``; ``occupancy.py`` sets the bulkheads),
2. its customer floods and the flooders' window is full, its burst is being counted, or it is locked (``floods/``),
3. its customer's requests on that route are stalled at one of the app's pools (``app_pool_waits.py``), or
4. it would take a slot of the reserve (``slot_reserve.py``).

It is *throttled* if the adaptive limit does not admit it (``applied_limit.py``). That limit is the fallback: it leaves
alone the requests that one of the rules above is in charge of.

Rule 2 and the adaptive limit may only suspect a customer. A suspicion delays requests, but rejects none.

The rules that infer hold back only customers that flood, by the count of rule 2 (``promise.py``).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice
from math import ceil, inf
from typing import Final

from ezthrottle_provider.scheduling.backlog import waiting_tickets_of
from ezthrottle_provider.scheduling.callers import Caller
from ezthrottle_provider.scheduling.causes import WaitCause
from ezthrottle_provider.scheduling.flows import Flow, PoolState, State, Ticket
from ezthrottle_provider.scheduling.parking import Parking
from ezthrottle_provider.scheduling.pools import Pool
from ezthrottle_provider.scheduling.seam import MIN_TICK_S, Answer, EndedRequest, Parked, Patience, Protection

from .adaptive.adaptive_limit import AdaptiveLimit, RunningRequest
from .app_pool_waits import AppPoolWaits
from .applied_limit import MAX_INSPECTED, NO_LIMIT, AppliedLimit
from .floods.crowding import Crowding, Suspicions
from .found_limit import FoundLimit, find_limit
from .long_requests.bulkheads import Bulkhead
from .long_requests.containment import Containment
from .long_requests.occupants import Occupant, Span, is_among
from .promise import Promise
from .shared_reserve import SharedReserve
from .slot_reserve import SlotReserve

# When there may be room again, so many of the customers that have waited longest for it compete in the round robin.
_MAX_UNPARKED: Final = 16
_MAX_JUST_ENDED: Final = 64
_IDLE_TICK_S: Final = 1.0  # while waits at the app's pools are remembered


class PoolProtection(Protection[Ticket, Flow]):
    """Pass this class to a ``Scheduler`` as ``protect``. Each rule is off until its ``set_`` or ``keep_`` method."""

    def __init__(self, pool: Pool, parking: Parking) -> None:
        self._pool = pool
        self._parking = parking

        self.containment = Containment(self._is_exempt_from)
        self.floods: Crowding | None = None  # None: they are not counted
        self.promise: Promise | None = None  # None: a limit is set
        self.app_pool_waits = AppPoolWaits()
        self.reserve = SlotReserve()
        self.limit: AppliedLimit | None = None  # None: the pool has a fixed limit

        # (caller, route, start, end, answer) of the latest measured requests, until ``Occupancy`` takes them
        self.just_ended: deque[tuple[Caller, str, float, float, Answer]] = deque(maxlen=_MAX_JUST_ENDED)
        self.is_reserving = False  # one of the rules 2 to 4 is on
        self._may_spare = False  # the adaptive limit may have to leave a request to another rule

    @property
    def adaptive(self) -> AdaptiveLimit | None:
        """The adaptive limit; None under a fixed one. May be read without the gate's lock."""
        limit = self.limit
        return None if limit is None else limit.adaptive

    @property
    def is_capacity_known(self) -> bool:
        """Whether the pool has a fixed limit, or an adaptive one that has found an overload."""
        limit = self.limit
        return limit is None or limit.adaptive.is_limited or limit.window_capacity is not None

    @property
    def found_limit(self) -> FoundLimit | None:
        """None under a fixed limit, and until a flood or an overload has lasted."""
        adaptive = self.adaptive
        return None if adaptive is None else find_limit(adaptive, self.floods)

    def _update_flags(self) -> None:
        reserve = self.reserve
        self.is_reserving = bool(reserve.size or reserve.shared or self.app_pool_waits.is_active or self.floods)
        self.may_block = self.is_reserving or bool(self.containment.bulkheads)
        self.may_throttle = self.limit is not None
        self.manages_lease = reserve.shared is not None
        self.quick_routes = None if self.floods is None else self.floods.ledger.routes.quick
        self._may_spare = bool(self.containment.occupants or self.floods)

    # -- blocking ------------------------------------------------------------------------------------------------

    def blocks(self, now: float, ticket: Ticket) -> int:
        if self.containment.bulkheads and self.containment.full_bulkheads_of(ticket):
            if self.floods is not None:
                self.floods.note_held(now, ticket)
            return Parked.BULKHEAD
        if self.is_reserving and not self._has_room(now, ticket):
            return Parked.RESERVED
        return Parked.NONE

    def _has_room(self, now: float, ticket: Ticket, *, has_window: bool = True) -> bool:
        """Apply the rules 2 to 4. Unless the request ``has_window``, leave rule 2 out."""
        caller = ticket.caller
        route = ticket.request_class.route
        if self.floods is not None and has_window and not self.floods.admits(now, ticket):
            return False
        if self.app_pool_waits.is_active and self.app_pool_waits.is_stalled(caller, route):
            return False
        return self.reserve.admits(now, caller, route)

    def blocks_until(self, ticket: Ticket) -> float:
        return -inf if self.floods is None else self.floods.ledger.customer_of(ticket).looked_at_until

    def passing_candidates(self) -> Iterable[Ticket]:
        return () if self.floods is None else self.floods.passing_candidates()

    def starts_instead_of_waiting(self, ticket: Ticket) -> bool:
        return self._lacks_thread(ticket) and self._is_on_trial(ticket)

    def note_queued(self, ticket: Ticket) -> None:
        if self.floods is not None:
            self.floods.ledger.add_waiting(ticket)
        if self.reserve.shared is not None:
            self.reserve.shared.note_queued(ticket.submitted_at, ticket, ticket.caller)

    def note_unqueued(self, ticket: Ticket) -> None:
        if self.floods is not None:
            self.floods.ledger.remove_waiting(ticket)
        if self.reserve.shared is not None:
            self.reserve.shared.note_unqueued(ticket)

    def note_reassigned(self, now: float, ticket: Ticket) -> None:
        if self.floods is not None:
            self.floods.ledger.note_reassigned(now, ticket)

    def note_slot_freed(self) -> None:
        bulkheads = self.containment.bulkheads
        if bulkheads and not all(bulkhead.is_full for bulkhead in bulkheads):
            self.unpark_occupants()
        if self.is_reserving:
            self.unpark_reserved()

    def unpark_occupants(self) -> None:
        """Unpark the customers that have waited longest for a bulkhead; all of them if the pool has none left."""
        self._parking.unpark_oldest(self._pool, Parked.BULKHEAD, _MAX_UNPARKED if self.containment.bulkheads else inf)

    def unpark_reserved(self) -> None:
        """Unpark the flows that the rules 2 to 4 have blocked longest; all of them if these rules are off."""
        self._parking.unpark_oldest(self._pool, Parked.RESERVED, _MAX_UNPARKED if self.is_reserving else inf)

    def needs_sync(self) -> bool:
        return self.reserve.shared is not None and self.reserve.shared.needs_sync

    # -- throttling ----------------------------------------------------------------------------------------------

    def admits(self, now: float, ticket: Ticket, *, in_turn: bool) -> bool:
        limit = self.limit
        if limit is None or (self._may_spare and self._is_left_to_other_rule(now, ticket)):
            return True
        customer = ticket.flow.customer
        limit.adaptive.note_arrival(now, customer.contender.id, customer.contender.in_flight)
        if self._is_promised(ticket.caller):
            return True

        # Where customers take turns at one of the app's pools, they need no slow start.
        waits = self.app_pool_waits
        is_slow_start = waits.is_active and not limit.adaptive.is_limited
        if is_slow_start and waits.is_bottleneck(ticket.caller, ticket.request_class.route):
            return True
        # The limit cannot take back a flood that waits at the app's pool, so it would only delay the others.
        if waits.waiting and customer.verified and not customer.contender.in_flight:
            return True
        if limit.admits(now, ticket, in_turn=in_turn):
            return True
        if self.floods is not None:
            self.floods.note_held(now, ticket)
        return False

    def _is_left_to_other_rule(self, now: float, ticket: Ticket) -> bool:
        if self.containment.occupants and self.containment.is_occupant(ticket):
            return True
        if self.floods is not None and self.floods.is_cleared(ticket):
            return True
        return self.is_in_window(ticket.caller, ticket.request_class.route)

    def is_in_window(self, caller: Caller, route: str) -> bool:
        """Return whether a request is a flooder's at the database. The other rules learn nothing from it."""
        floods = self.floods
        return floods is not None and floods.floods(caller) and caller.verified and floods.is_at_database(route)

    def _is_promised(self, caller: Caller) -> bool:
        return self.promise is not None and self.promise.covers(caller)

    def _is_exempt_from(self, bulkhead: Bulkhead, caller: Caller, route: str) -> bool:
        if self.floods is None:
            return False
        # A shared queue may flood as a whole, with one long request of each member.
        is_counted_alone = caller.account_queue or self.floods.is_at_database(route)
        is_promised = bulkhead.is_inferred and is_counted_alone and self._is_promised(caller)
        return is_promised or self.is_in_window(caller, route)

    def _has_grown(self, ticket: Ticket) -> bool:
        if self.limit is not None and (run := self.limit.runs.get(ticket)) and self.limit.adaptive.suspects(run):
            return True
        return self.containment.suspects(ticket)

    def is_doubtful(self, ticket: Ticket) -> bool:
        return self.promise is not None and self.promise.forbids_rejection(ticket.caller)

    def _may_limit_reject(self, limit: AppliedLimit, ticket: Ticket) -> bool:
        return limit.adaptive.may_reject and not self.is_doubtful(ticket)

    def may_overtake_own(self, now: float, ticket: Ticket) -> bool:
        if self.limit is None:
            return False
        route = ticket.request_class.route
        is_other_route = route not in (ticket.flow.customer.waiting_by_route or ())
        is_exempt = is_other_route and (self._is_promised(ticket.caller) or self.is_in_window(ticket.caller, route))
        return is_exempt or self.limit.may_overtake_own(now, ticket)

    def is_saturated(self) -> bool:
        adaptive = self.adaptive
        return adaptive is not None and not adaptive.fast_path_budget

    # -- waiting and rejecting -----------------------------------------------------------------------------------

    def patience_with(self, now: float, ticket: Ticket) -> Patience:
        # A window that has found no harm yet may open soon.
        if self._has_unproven_window(now, ticket):
            return Patience.UNLIMITED
        if self.containment.bulkheads and self.containment.full_bulkheads_of(ticket):
            return self._patience_with_occupant(now, ticket)

        # While no lasting overload has been found, more requests may be allowed to run soon.
        pool = self._pool
        limit = self.limit
        may_run_soon = limit is not None and not self._may_limit_reject(limit, ticket) and pool.in_flight < pool.limit
        if may_run_soon and (not self.is_reserving or self._has_room(now, ticket)):
            return Patience.UNLIMITED
        is_victim = ticket.submitted_at < self.outage_until and self.is_victim(ticket)
        return Patience.NO_PREDICTION if is_victim else Patience.USUAL

    def _patience_with_occupant(self, now: float, ticket: Ticket) -> Patience:
        if self._is_on_trial(ticket):
            return Patience.UNLIMITED
        if self._lacks_thread(ticket):
            self.containment.note_shed(now)
            return Patience.NONE
        return Patience.NO_PREDICTION

    def cause_of(self, ticket: Ticket, parked: int) -> WaitCause:
        # An occupant is unparked at each tick, and stays so while no slot is free.
        if self.containment.bulkheads and parked != Parked.RESERVED and self.containment.full_bulkheads_of(ticket):
            return "long requests"
        waits = self.app_pool_waits
        if waits.is_active and waits.is_stalled(ticket.caller, ticket.request_class.route):
            return "app pool"
        if self.floods is not None and (cause := self.floods.cause_of(ticket)):
            return cause
        if parked == Parked.BULKHEAD:
            return "long requests"
        return "reserve" if parked else "turn"

    def is_victim(self, ticket: Ticket) -> bool:
        return ticket.submitted_at < self.outage_until and not self.is_culprit(ticket)

    def is_culprit(self, ticket: Ticket) -> bool:
        return bool(self.containment.bulkheads and self.containment.bulkheads_of(ticket))

    def may_reject(self, now: float, ticket: Ticket) -> bool:
        return not self.is_victim(ticket) and not self._has_unproven_window(now, ticket)

    def extends_wait(self, now: float, ticket: Ticket) -> bool:
        # A bulkhead on trial would show nothing if requests started in spite of it.
        if ticket.flow.customer.parked == Parked.BULKHEAD and self._is_on_trial(ticket):
            return True
        if self.promise is not None and self.promise.awaits_proof(ticket.caller, self.adaptive):
            return not ticket.flow.customer.parked or not self.may_reject(now, ticket)
        return self._is_behind_unproven_window(now, ticket) or not self.may_reject(now, ticket)

    def delays_without_evidence(self, now: float, ticket: Ticket) -> bool:
        customer = ticket.flow.customer
        pool = self._pool
        if self.is_reserving and not self._has_room(now, ticket):
            if not self._has_unproven_window(now, ticket):
                return False
            has_no_other_limit = self._parking.blocking_limit(now, customer, pool, ticket) == Parked.RESERVED
            return self._has_room(now, ticket, has_window=False) and has_no_other_limit

        if self._is_behind_unproven_window(now, ticket):
            return not self._parking.blocking_limit(now, customer, pool, ticket)
        if customer.parked == Parked.BULKHEAD:
            blocked_by = self._parking.blocking_limit(now, customer, pool, ticket)
            return blocked_by in (Parked.NONE, Parked.BULKHEAD) and self._is_on_trial(ticket)

        if self.limit is None or (self._may_limit_reject(self.limit, ticket) and not self.is_victim(ticket)):
            return False
        return not customer.parked and not self._parking.is_blocked(now, customer, pool)

    def predict_wait_s(self, ticket: Ticket) -> float:
        if not self.containment.bulkheads:
            return 0.0
        ahead = ticket.flow.customer.waiting
        return max((bulkhead.wait_s(ahead) for bulkhead in self.containment.full_bulkheads_of(ticket)), default=0.0)

    def _lacks_thread(self, ticket: Ticket) -> bool:
        """Return whether an occupant's request would wait on a thread that other customers need."""
        full = self.containment.full_bulkheads_of(ticket)
        return any(len(bulkhead.running) + self._pool.waiting >= bulkhead.max_present for bulkhead in full)

    def _is_on_trial(self, ticket: Ticket) -> bool:
        """Return whether no bulkhead that blocks a request has evidence enough to reject it."""
        proven = (one for one in self.containment.full_bulkheads_of(ticket) if one.may_reject)
        return all(one.is_inferred and self.is_doubtful(ticket) for one in proven)

    def _has_unproven_window(self, now: float, ticket: Ticket) -> bool:
        """Return whether a request's customer is blocked by rule 2, although it may not be rejected for that."""
        floods = self.floods
        return floods is not None and not floods.admits(now, ticket) and not floods.may_reject(now, ticket)

    def _is_behind_unproven_window(self, now: float, ticket: Ticket) -> bool:
        """Return whether a request that the window admits may be waiting behind one of its customer that it blocks."""
        floods = self.floods
        if floods is None or not floods.waits_for_window(now, ticket):
            return False
        return not floods.may_reject(now, ticket) and floods.admits(now, ticket)

    # -- running -------------------------------------------------------------------------------------------------

    def started(self, ticket: Ticket) -> None:
        limit = self.limit
        if limit is not None:
            now = ticket.granted_at
            contender = ticket.flow.customer.contender
            if self._may_spare and self._is_left_to_other_rule(now, ticket):
                # The limit learns nothing from the request but its rate.
                limit.adaptive.surges.learn_spared(now, contender.id, 1)
            else:
                route = ticket.request_class.route
                run = limit.adaptive.begin(now, contender.id, route, has_backlog=contender.waiting > 0)
                limit.runs[ticket] = run
                limit.adaptive.count(run, 1)
        if self.may_block:
            self._count_holder(ticket)

    def attached(self, ticket: Ticket) -> None:
        self._count_holder(ticket)
        if self.limit is not None and (run := self.limit.runs.get(ticket)) is not None:
            self.limit.adaptive.count(run, 1)

    def detached(self, now: float, ticket: Ticket) -> None:
        self._uncount_holder(now, ticket)
        if self.limit is not None and (run := self.limit.runs.get(ticket)) is not None:
            self.limit.adaptive.count(run, -1)
        self._measure_slot(now, ticket)

    def ended(self, now: float, ticket: Ticket, *, has_run: bool) -> None:
        if has_run:
            answer = (ticket.headers_s, ticket.first_byte_s, ticket.has_failed)
            self.just_ended.append((ticket.caller, ticket.request_class.route, ticket.granted_at, now, answer))
            if self.is_reserving and ticket.holds_slot:
                self._measure_slot(now, ticket)

        limit = self.limit
        if limit is not None and (run := limit.runs.pop(ticket, None)) is not None:
            if has_run:
                self._measure_latency(now, ticket, limit.adaptive, run)
            if ticket.holds_slot:
                limit.adaptive.count(run, -1)
        if self.may_block and ticket.holds_slot:
            self._uncount_holder(now, ticket)

    def ended_fast(self, request: EndedRequest[Flow], requests: int) -> None:
        flow, caller, request_class, granted_at, ended_at, answer, _, others = request
        route = request_class.route
        held_s = ended_at - granted_at
        self.just_ended.append((caller, route, granted_at, ended_at, answer))
        if self.reserve.size:
            self.reserve.note_duration(ended_at, caller, route, held_s, requests=requests)
        if self.floods is not None:
            self.floods.note_fast_end(request)
        if self.limit is None:
            return

        if self.containment.occupants and is_among(self.containment.occupants, caller, route):
            self.limit.adaptive.surges.learn_spared(ended_at, flow.id, requests)
        else:
            _, _, has_failed = answer
            self.limit.adaptive.observe(ended_at, flow.id, route, None if has_failed else held_s, requests, others)

    def _count_holder(self, ticket: Ticket) -> None:
        """Tell the blocking rules that a request holds a slot."""
        caller = ticket.caller
        route = ticket.request_class.route
        if self.app_pool_waits.is_active:
            self.app_pool_waits.note_start(caller, route)
        if self.floods is not None:
            self.floods.note_start(ticket)
        self.reserve.note_start(ticket.granted_at, ticket, caller, route)
        if self.containment.bulkheads:
            for bulkhead in self.containment.bulkheads_of(ticket):
                bulkhead.running[ticket] = None

    def _uncount_holder(self, now: float, ticket: Ticket) -> None:
        if self.floods is not None:
            self.floods.note_end(now, ticket)
        self.reserve.note_release(now, ticket)
        if self.app_pool_waits.is_active:
            route = ticket.request_class.route
            self.app_pool_waits.note_release(ticket, ticket.caller, route, has_failed=ticket.has_failed)
        for bulkhead in self.containment.bulkheads:
            bulkhead.running.pop(ticket, None)

    def _measure_slot(self, now: float, ticket: Ticket) -> None:
        # A customer with a backlog takes what it gets, which says nothing about what it needs.
        requests = 0 if ticket.flow.customer.waiting else 1
        held_s = now - ticket.granted_at
        self.reserve.note_duration(now, ticket.caller, ticket.request_class.route, held_s, requests=requests)

    def _measure_latency(self, now: float, ticket: Ticket, adaptive: AdaptiveLimit, run: RunningRequest) -> None:
        """A wait at one of the app's pools is no sign of a hidden bottleneck, so it is left out."""
        waits = self.app_pool_waits
        latency_s = now - ticket.granted_at
        is_at_pool = False
        if waits.is_active:
            latency_s -= waits.waited_s(now, ticket)
            is_at_pool = waits.is_bottleneck(ticket.caller, ticket.request_class.route)
        adaptive.end(now, run, latency_s, has_failed=ticket.has_failed, is_bound_by_pool=is_at_pool)

    def fast_path_limit(self, limit: int) -> int:
        # These rules must see the end of each request.
        if self.containment.bulkheads or self.app_pool_waits.is_active:
            return 0
        if self.floods is not None:
            limit = self.floods.fast_path_limit(limit)
        if self.limit is not None:
            budget = self.limit.adaptive.fast_path_budget
            limit = ceil(min(limit, self._pool.charged_in_flight + budget)) if budget else 0
        # A reserve is at most half of the slots.
        return min(limit, self.reserve.size // 2) if self.reserve.size else limit

    def needs_tick_in_s(self) -> float:
        if self.floods is not None and self.floods.is_busy:
            return MIN_TICK_S
        return _IDLE_TICK_S if self.app_pool_waits.is_active else inf

    # -- what the app reports ------------------------------------------------------------------------------------

    def note_app_pool(self) -> None:
        """Record that a running request takes its turn at one of the app's pools, other than its threads."""
        if self.limit is not None:
            self.limit.adaptive.note_app_pool()
        if self.floods is not None:
            self.floods.has_app_pool = True
            self.unpark_reserved()

    def note_app_pool_wait(self, now: float, ticket: Ticket) -> None:
        """Record that a running request waits at one of the app's pools. ``app_pool_waits.end`` follows."""
        self._pool.close_fast_path()
        if ticket.state is State.GRANTED and ticket.holds_slot:
            self.app_pool_waits.begin(now, ticket, ticket.caller, ticket.request_class.route)
            self._update_flags()
        self._pool.update_fast_path()

    # -- turning rules on and off --------------------------------------------------------------------------------

    def set_adaptive(self, now: float, bounds: tuple[int, float] | None, *, epoch_s: float = 0.0) -> None:
        """Use an adaptive limit within (min, max) ``bounds``; None: fixed slots. ``epoch_s``: wall clock - ``now``."""
        if bounds is None:
            self.limit = None
        else:
            self.limit = self.limit or AppliedLimit(self._pool, now, epoch_s)
            self.limit.set_bounds(*bounds)
        self._update_flags()

    def keep_reserve(self, *, is_kept: bool, is_fixed: bool) -> None:
        """Keep a reserve of the slots, or not. Call this again after a change of the pool's limit."""
        pool = self._pool
        size = pool.limit if is_kept and pool.limit < NO_LIMIT else 0
        if self.reserve.resize(size, is_fixed=is_fixed):
            for ticket in pool.running:
                self.reserve.note_start(ticket.granted_at, ticket, ticket.caller, ticket.request_class.route)
        self._update_flags()
        pool.update_fast_path()

    def keep_shared_reserve(self, reserve: SharedReserve | None) -> None:
        """Keep the reserve of a limit that the pool shares with other processes; None: keep none."""
        pool = self._pool
        self.reserve.shared = reserve
        self._update_flags()
        if (shared_limits := self._parking.shared) is not None:
            shared_limits.set_open_leases(pool.name, () if reserve is None else (reserve.for_one, reserve.for_all))
        if reserve is None:
            return

        for ticket in pool.running:
            reserve.note_start(ticket.granted_at, ticket, ticket.caller, ticket.request_class.route)
        for ticket in self._waiting_tickets():
            reserve.note_queued(ticket.submitted_at, ticket, ticket.caller)

    def _waiting_tickets(self) -> list[Ticket]:
        customers = [customer for level in self._pool.levels for customer in level.children.values()]
        return [ticket for customer in customers for ticket in waiting_tickets_of(customer)]

    def set_occupants(
        self, occupants: frozenset[Occupant], bulkheads: tuple[Bulkhead, ...], running: Mapping[Ticket, Span]
    ) -> None:
        """Replace the bulkheads, and the occupants that the adaptive limit ignores, also for ``running`` requests."""
        self.containment.bulkheads = bulkheads
        self.containment.occupants = occupants
        self._update_flags()
        self._pool.update_fast_path()

        for ticket, span in running.items():
            for bulkhead in bulkheads:
                if bulkhead.contains(span) and not self._is_exempt_from(bulkhead, ticket.caller, span.route):
                    bulkhead.running[ticket] = None
            if self.limit is not None and ticket in self.limit.runs and span.occupant_in(occupants):
                self.limit.forget(ticket)

    def count_floods(self, now: float) -> Crowding:
        """Turn rule 2 on."""
        if self.floods is not None:
            return self.floods
        self._pool.close_fast_path()
        self.floods = Crowding(now, self.app_pool_waits, Suspicions(self._has_grown, self.containment.suspects))
        self._update_flags()
        for running in self._pool.running:
            self.floods.note_start(running)
        for waiting in self._waiting_tickets():
            self.floods.ledger.add_waiting(waiting)
        self._pool.update_fast_path()
        return self.floods

    def keep_promise(self, now: float, *, threads: float, may_hold: bool) -> None:
        """Count floods from the start, since no limit is set. Unless it ``may_hold`` requests, rule 2 only counts."""
        floods = self.count_floods(now)
        floods.may_hold = may_hold
        self.promise = self.promise or Promise(self._pool, floods)
        self.promise.threads = threads

    def stop_counting_floods(self) -> None:
        self.floods = self.promise = None
        self._update_flags()
        self._pool.update_fast_path()

    # -- time ----------------------------------------------------------------------------------------------------

    def update_limit(self, now: float, processes: int) -> bool:
        """Update the adaptive limit; return whether a waiting request may be able to start.

        ``processes`` is the number of workers on this machine. The count from Redis is used if it is higher.
        """
        limit = self.limit
        pool = self._pool
        if limit is None or now - limit.adaptive.ticked_at <= MIN_TICK_S / 2:
            return False

        pool.charge_pending()
        # A flood's first requests began before it was counted.
        if self.floods is not None and self.floods.is_busy:
            for ticket in islice(pool.running, MAX_INSPECTED):
                if ticket in limit.runs and self._is_left_to_other_rule(now, ticket):
                    limit.forget(ticket)

        if pool.peers.cluster is not None:
            processes = max(processes, pool.peers.cluster.processes)
        limit.window_capacity = None if self.floods is None else self.floods.window.capacity
        limit.adaptive.are_others_well = self.floods is not None and self.floods.is_nobody_harmed
        is_blocked = bool(self.containment.bulkheads) or (self.floods is not None and self.floods.window.is_open)
        limit.tick(now, processes, has_backlog=pool.root.active_count > 0 or (is_blocked and pool.waiting > 0))
        return pool.root.active_count > 0

    def review_blocked(self, now: float) -> bool:
        """Let time pass for the rules 2 to 4; return whether a waiting request may be able to start."""
        if not self.is_reserving:
            return False

        self.app_pool_waits.tick(now)
        if self.floods is not None:
            self._pool.charge_pending()
            self.floods.census.processes = self._pool.peers.processes_in_all
            self.floods.tick(now)
        if self.promise is not None:
            self.promise.review(self.adaptive, has_bulkhead=bool(self.containment.bulkheads))
        if self.reserve.shared is not None:
            self.reserve.shared.tick(now)
        self._update_flags()

        self.unpark_reserved()
        self._pool.update_fast_path()
        return self._pool.root.active_count > 0


def protection_of(pool: PoolState) -> PoolProtection:
    """Return the rules of a pool, for the code that sets them or reports on them."""
    protection = pool.protection
    assert isinstance(protection, PoolProtection), "the scheduler was created without protect=PoolProtection"
    return protection
