"""Decides which requests of one pool of slots may go to the database. The rules are in the docstring of the package."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import nlargest
from itertools import chain, islice
from math import ceil, inf
from statistics import fmean
from typing import Final, NamedTuple

from ezthrottle_provider.scheduling.callers import NO_KEY, Caller
from ezthrottle_provider.scheduling.flows import Flow, Ticket
from ezthrottle_provider.scheduling.protection.app_pool_waits import AppPoolWaits
from ezthrottle_provider.scheduling.protection.reserve import ALONE_S
from ezthrottle_provider.scheduling.seam import EndedRequest

from .census import Census
from .customers import BURST_S, LONG_S, LOOK_S, MAX_REPORTED, MIN_USE, CustomerRequests, Timing
from .flooders import FREE_REQUESTS, WAVE_REQUESTS, Flooders
from .ledger import Ledger, name_of
from .locks import is_locked, unanswered_of
from .neighbours import Report
from .routes import RouteNeeds, tag_of
from .slowdown import CLEARLY_SLOW, PRESENT_S, SAMPLES_PER_CUSTOMER, Samples, Slowdown, is_repeat, measure
from .window import SLOWLY_S, Load, Window

# This many quick requests start without a look, as a web page needs.
_PAGE_REQUESTS: Final = 8.0


class Crowder(NamedTuple):
    """The flooder of a slow database, for the log and the dashboard."""

    customer: str  # an account
    route: str
    is_slow_now: bool  # otherwise it was, until the customer was held back
    name: str = ""  # the ``Customer.name``, if it has one


class Crowding:
    """``waits`` are those of the same requests at the app's pools."""

    def __init__(self, now: float, waits: AppPoolWaits) -> None:
        self.flooders = Flooders()
        self.ledger = Ledger(self.flooders, waits)
        self.census = Census()
        self.crowder: Crowder | None = None  # may be read without the gate's lock
        self._samples = Samples()
        self._slowdown = Slowdown()
        self._window: Window | None = None  # None while nobody floods
        self._flooding: dict[CustomerRequests, None] = {}  # the flooders that have requests in this worker
        self._locked: dict[CustomerRequests, None] = {}
        self._may_be_locked = False  # any customer
        self._usual_others_use = 0.0
        self._turn_at = -inf  # when this worker last started a request in the window
        self._began_at = self._ticked_at = self._not_overloaded_at = now

    @property
    def is_busy(self) -> bool:
        """Whether ``tick`` should come often."""
        return bool(self.flooders) or self.ledger.use > 1.0

    @property
    def is_overloaded(self) -> bool:
        """Whether many customers together have kept the database slow, so that holding flooders back cannot help."""
        return self._ticked_at - self._not_overloaded_at > PRESENT_S

    @property
    def fast_path_limit(self) -> int:
        """Up to this many running requests, quick ones start without ``admits``: the usual ones, and one page."""
        if self.flooders or self.ledger.waiting or self._may_be_locked:
            return 0
        idle = len(self.ledger.runs) - self.ledger.use
        return ceil(idle + (_PAGE_REQUESTS + self._usual_others_use) / (1 + len(self.census.reports)))

    # -- who may start -------------------------------------------------------------------------------------------

    def admits(self, now: float, ticket: Ticket) -> bool:
        """Return whether a request may start. This also counts its burst, and records why it has to wait."""
        route = self.ledger.routes[ticket.request_class.route]
        if now - self.ledger.company_at > ALONE_S:
            return True
        customer = self.ledger.customer_of(ticket)
        if customer.use and self._is_locked(now, customer, route):
            return False
        if route.use < MIN_USE:
            return True
        if customer.tag not in self.flooders and self._needs_look(now, ticket, customer, route):
            return False
        # Counting the burst may have found a flood.
        return customer.tag not in self.flooders or self._admits_flooder(now, customer, route)

    def _admits_flooder(self, now: float, customer: CustomerRequests, route: RouteNeeds) -> bool:
        if customer not in self._flooding:
            self._flooding[customer] = None
            self._show_presence(now)
        has_room_to_pass = len(customer.passing) * self.census.processes < FREE_REQUESTS
        may_pass = has_room_to_pass and self._may_pass_flood(customer, route)
        if may_pass or self._has_room(now, customer, route):
            return True
        customer.held_at = now
        return False

    def _is_locked(self, now: float, customer: CustomerRequests, route: RouteNeeds) -> bool:
        elsewhere = chain.from_iterable(report.unanswered for report in self.census.reports)
        if not is_locked(now, customer, route, elsewhere, scale=self.census.scale):
            return False
        customer.locked_at = now
        self._locked[customer] = None
        return True

    def _needs_look(self, now: float, ticket: Ticket, customer: CustomerRequests, route: RouteNeeds) -> bool:
        """Count a customer's burst, and return whether a request waits until the size of that has shown."""
        is_quick = route.usual_s < LONG_S / 2
        if is_quick and not customer.use and not customer.waiting:
            return False
        arriving = 0.0 if ticket in self.ledger.waiting else route.use
        key_tag = customer.tag if ticket.caller.key == NO_KEY else tag_of(ticket.caller.key)
        burst = self.census.count_burst(now, customer.tag, key_tag, customer.burst(now) + arriving)
        self.flooders.note_burst(now, customer.tag, burst, customer.weight)

        free = max(_PAGE_REQUESTS if is_quick else FREE_REQUESTS, self.flooders.usual_level * customer.weight)
        if burst <= free or customer.tag in self.flooders:
            return False
        # A sync that keeps eight requests running is one burst, and is looked at once.
        if now - customer.burst_at > BURST_S:
            customer.looked_at_until = ticket.submitted_at + LOOK_S
        customer.burst_at = now
        return now < customer.looked_at_until and (customer.use + route.use) * self.census.processes > free

    def _may_pass_flood(self, customer: CustomerRequests, route: RouteNeeds) -> bool:
        """Return whether a flooder's requests on a route are quick, and no part of its flood."""
        waiting = len(customer.waiting.get(route, ()))
        if route.statements_s > 2 * LONG_S or waiting >= WAVE_REQUESTS:
            return False
        count = self.census.counts.get(customer.tag)
        # Until a tick has counted the flood, its route is not known.
        return count is not None and count.demand > FREE_REQUESTS and route.tag != count.route

    def _has_room(self, now: float, customer: CustomerRequests, route: RouteNeeds) -> bool:
        """Return whether the window has room for a request, after the flooders and workers that have had less."""
        # More would get no connection either, and would cost threads and CPU time.
        if sum(run.route is route for run in self.ledger.waiting_at_pools(customer)) >= FREE_REQUESTS:
            return False

        own_use = use = self._flooders_use
        ahead = sum(one.is_held(now) and one.use_by_weight < customer.use_by_weight for one in self._flooding)
        for worker in self.census.presences(now):
            use += worker.flooders_use
            has_less = worker.last_start_at < inf and worker.flooders_use < own_use - route.use / 2
            has_waited_longer = not worker.flooders_use and worker.last_start_at < self._turn_at
            ahead += has_less or has_waited_longer
        if self._window is None:
            spare = FREE_REQUESTS if self.flooders.has_used_credit(customer.tag) else 0.0
            self._window = Window(max(use, 1.0, FREE_REQUESTS / self.census.servers) + spare)
        return use + (ahead + 1) * route.use <= max(1.0, self._window.size - self._others_burst)

    @property
    def _flooders_use(self) -> float:
        return sum(one.use for one in self._flooding)

    @property
    def _others_use(self) -> float:
        return self.ledger.use - self._flooders_use + sum(report.others_use for report in self.census.reports)

    @property
    def _others_burst(self) -> float:
        """What the others use beyond their usual. It is taken from the window at once, before any of them is slow."""
        return max(0.0, self._others_use - self._usual_others_use - 1.0)

    def passing_candidates(self) -> Iterator[Ticket]:
        """Yield the requests that need not wait behind their customer's flood or lock, since their route is another."""
        for customer in self._flooding | self._locked:
            for route, tickets in customer.waiting.items():
                if customer in self._locked or self._may_pass_flood(customer, route):
                    yield next(iter(tickets))

    def may_reject(self, now: float, ticket: Ticket) -> bool:
        """Return whether a request that is not admitted is part of a flood that does harm."""
        customer = self.ledger.customer_of(ticket)
        if now - customer.locked_at < BURST_S:
            # All of these would wait for the lock without this queue too.
            return self.census.in_all_workers(customer.waiting_count) >= WAVE_REQUESTS
        route = self.ledger.routes[ticket.request_class.route]
        return self._does_harm(customer) and not self._may_pass_flood(customer, route)

    def _does_harm(self, customer: CustomerRequests) -> bool:
        return self._window is not None and self._window.has_found_harm and self.flooders.is_certain(customer.tag)

    def floods(self, caller: Caller) -> bool:
        return bool(self.flooders) and tag_of(name_of(caller)) in self.flooders

    def governs(self, caller: Caller, route_name: str) -> bool:
        """Return whether these rules can judge a request alone. Unverified callers are too easy to multiply."""
        # A worker that has started in a flood has nothing to compare with, so it cannot size the window.
        if not self._samples.has_calm_past and not self.flooders.is_bystander(tag_of(name_of(caller))):
            return False
        # While a flood is held back, the other rules would blame its harm on somebody's streams.
        is_beside_flood = any(one.is_held(self._ticked_at) for one in self._flooding) and not self.floods(caller)
        return caller.verified and (is_beside_flood or self.ledger.routes[route_name].is_at_database(self._ticked_at))

    def holds(self, caller: Caller) -> bool:
        """Return whether a customer's requests wait because of these rules."""
        one = self.ledger.customers.get(name_of(caller))
        return one is not None and self._ticked_at - max(one.held_at, one.locked_at, one.looked_at_until) < BURST_S

    # -- running requests ----------------------------------------------------------------------------------------

    def note_start(self, ticket: Ticket) -> None:
        """Record that a request runs. Repeats do nothing."""
        if ticket in self.ledger.runs:
            return
        run = self.ledger.add_run(ticket)
        if run.customer.tag not in self.flooders:
            return
        self._flooding[run.customer] = None
        if self._may_pass_flood(run.customer, run.route):
            run.customer.passing.add(run)
        else:
            self._turn_at = ticket.granted_at
        self._show_presence(ticket.granted_at)

    def note_end(self, now: float, ticket: Ticket) -> None:
        if (run := self.ledger.runs.get(ticket)) is None:
            return
        self.census.note_end(run.customer.tag, run.use)
        self.ledger.remove_run(now, run)
        if run.customer.tag in self.flooders:
            self._show_presence(now)
        elif run.is_sample:
            self._note_timing(now, run.timing(now))

    def note_fast_end(self, request: EndedRequest[Flow]) -> None:
        """Record a request that has begun and ended on the fast path."""
        _, caller, request_class, granted_at, now, answer, statements_s, _ = request
        _, _, has_failed = answer
        route = self.ledger.routes[request_class.route]
        if granted_at - self.ledger.company_at > BURST_S:
            self.ledger.note_caller(granted_at, caller)
        if has_failed:
            return
        name = name_of(caller)
        if statements_s and name in self.ledger.customers:
            self.ledger.customers[name].note_answer(now, route, statements_s)
        if not is_repeat(now, route):
            self.ledger.routes.note_times(now, route, statements_s, now - granted_at)
            self._note_timing(now, Timing(tag_of(name), route, granted_at, statements_s, has_failed))

    def _note_timing(self, now: float, timing: Timing) -> None:
        flood_slowdown = None if self.flooders.is_calm else self._slowdown.mean
        self._samples.note_end(now, timing, flood_slowdown, workers=1 + len(self.census.reports))

    def _show_presence(self, now: float) -> None:
        last_start_at = self._turn_at if any(one.is_held(now) for one in self._flooding) else inf
        self.census.show(self.census.own._replace(at=now, flooders_use=self._flooders_use, last_start_at=last_start_at))

    # -- ticks ---------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Count who floods, measure the slowdown of the others, and resize the window."""
        # A longer pause is idle time.
        elapsed_s = min(now - self._ticked_at, LONG_S)
        self._ticked_at = now
        self.ledger.review_runs(now)
        accepted = 0.0 if self._window is None else self._window.accepted
        own = self._report(now, accepted)
        self.census.exchange(own)
        # The fast path does not look for locks, so it closes a little before a request is late.
        self._may_be_locked = any(one.late_at <= now + LONG_S - LOOK_S for one in own.unanswered)

        samples = chain.from_iterable(report.samples for report in (own, *self.census.reports))
        self._slowdown = measure(now, (one for one in samples if self.flooders.is_bystander(one.tag)), accepted)
        self.flooders.update(now, elapsed_s, self.census.counts, are_others_slow=self._slowdown.is_slow)
        self._flooding = {one: None for one in self.ledger.active if one.tag in self.flooders}
        self._locked = {one: None for one in self._locked if now - one.locked_at < BURST_S}
        self._show_presence(now)

        self._follow_others(now, elapsed_s)
        if not self.flooders:
            self._window = self.crowder = None
        elif self._window is not None:
            self._resize(now, elapsed_s, self._window)

    def _report(self, now: float, accepted: float) -> Report:
        largest = nlargest(MAX_REPORTED, self.ledger.active, key=lambda one: one.use + one.waiting_count)
        newest = (run for one in largest for run in islice(reversed(one.runs), SAMPLES_PER_CUSTOMER))
        unanswered = chain.from_iterable(unanswered_of(now, one) for one in largest)
        return Report(
            at=now,
            window=0.0 if self._window is None else self._window.size,
            others_use=self.ledger.use - self._flooders_use,
            counts={one.tag: self.ledger.count(now, one) for one in largest},
            samples=self._samples.latest(now, newest, accepted=accepted),
            unanswered=list(islice(unanswered, MAX_REPORTED)),
        )

    def _follow_others(self, now: float, elapsed_s: float) -> None:
        others_use = self._others_use
        memory_s = min(SLOWLY_S, (now - self._began_at) / 2 + LONG_S)
        self._usual_others_use += (others_use - self._usual_others_use) * elapsed_s / memory_s

        # Two customers' dashboards are no crowd.
        running = (count.running for tag, count in self.census.counts.items() if tag not in self.flooders)
        crowd = others_use - sum(nlargest(2, running))
        is_flooded = self._window is not None and self._window.size > FREE_REQUESTS
        if is_flooded or crowd < _PAGE_REQUESTS or self._slowdown.mean < CLEARLY_SLOW:
            self._not_overloaded_at = now

    def _resize(self, now: float, elapsed_s: float, window: Window) -> None:
        # Each worker computes the size from the same samples. The mean keeps their results together.
        sizes = [window.size, *(report.window for report in self.census.reports if report.window)]
        window.size += (fmean(sizes) - window.size) * elapsed_s
        oldest_s = [run.statements_s(now) for one in self._flooding for run in islice(one.runs, 1)]
        load = Load(
            use=self._flooders_use + sum(worker.flooders_use for worker in self.census.presences(now)),
            others_burst=self._others_burst,
            is_held=any(count.held for count in self.census.counts.values()),
            request_s=max([0.0, *oldest_s, *(one.main_route.statements_s for one in self._flooding)]),
        )
        window.update(elapsed_s, load, self._slowdown)

        crowder = None
        for one in self._flooding:
            one.mean_use += (one.use - one.mean_use) * elapsed_s / PRESENT_S
            if one.tag == self.flooders.largest and self._does_harm(one):
                crowder = Crowder(one.account, one.main_route.name, is_slow_now=window.calm_s < SLOWLY_S)
        self.crowder = crowder
