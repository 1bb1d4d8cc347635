"""The windows of all customers of one pool of slots. The rules are in the docstring of the package.

A *request* is the scheduler's ticket, of which this module knows only the identity. A customer is *heavy* if it has had
a backlog for a while, or if it is one of the few that use most of the database.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable
from itertools import islice
from math import exp, inf, log
from typing import Final, NamedTuple

from ezthrottle_provider.scheduling.callers import NO_KEY, Caller
from ezthrottle_provider.scheduling.protection.app_pool_waits import AppPoolWaits
from ezthrottle_provider.scheduling.protection.reserve import ALONE_S

from .customers import CustomerUse, Run, is_quick
from .neighbours import Neighbours
from .routes import BASELINE_REQUESTS, NeedsByRoute, RouteNeeds, on_log_scale
from .statement_time import StatementTime
from .window import CustomerWindow
from .witnesses import Hearing, StatementWitnesses, Strain, Testimony

# The first windows of a customer in all workers add up to this, but each has at least one connection.
_FIRST_SIZE: Final = 3.0
# A route that spends less of its time in statements is never held back.
_MIN_WEIGHT: Final = 0.001
# A route that spends less may have another bottleneck, so the adaptive limit watches it too.
_GOVERNED_WEIGHT: Final = 0.5
# By then, a request on a new route has shown whether it uses the database.
_UNKNOWN_S: Final = 0.25
# A statement that has run for this long counts as a whole connection, whatever is usual on its route.
_LONG_STATEMENT_S: Final = 0.25
# A customer's own request shows that the database has room if it is at most this much slower than usual.
_OWN_SLOWDOWN: Final = log(1.5)
_MIN_BASELINE_REQUESTS: Final = 3  # of a route, before its requests count as witnesses
_MIN_CALM_REQUESTS: Final = 8  # of all routes, before the windows take over from the adaptive limit

# While the others are as quick as usual, a window stays this much larger than its steady use.
_HEADROOM: Final = 1.4

# A cut needs slow witnesses that began this long after the first ones were seen.
_HICCUP_S: Final = 0.15
# A customer that has done harm stays heavy for this long after it was last held back.
_PAUSE_S: Final = 10.0
# Without a backlog, a heavy customer uses at least so many connections, and this part of all in use.
_MIN_HEAVY_USE: Final = 1.5
_MIN_HEAVY_PART: Final = 0.2
# The time constants with which the usual slowdown follows the present one: if that has another cause, and otherwise.
_ACCEPT_S: Final = 1.0
_LEARN_S: Final = 15.0

_MAX_WATCHED: Final = 32  # after a tick; until the next one, four times as many
_MAX_HEARD: Final = 64  # running requests
_MAX_TICK_S: Final = 0.5  # a longer pause is idle time
_REPORTED_S: Final = 10.0


class Crowder(NamedTuple):
    """A customer that uses most of a slow database, for the log and the dashboard."""

    customer: str  # an account, or a shared queue
    route: str
    is_slow_now: bool  # otherwise it was, until the customer was held back
    name: str = ""  # the ``Customer.name``, if it has one


class Crowding:
    """``waits`` are those of the same requests at the app's pools."""

    def __init__(self, now: float, waits: AppPoolWaits) -> None:
        self.processes = 1  # that have such windows for the same database
        self.neighbours: Neighbours | None = None  # those of them that share memory with this one
        self._waits = waits
        self._routes = NeedsByRoute()
        self._witnesses = StatementWitnesses()
        self._runs: dict[Hashable, Run] = {}
        self._customers: dict[str, CustomerUse] = {}  # those that run requests or are watched
        self._watched: dict[CustomerUse, CustomerWindow] = {}
        self._has_heavy_customer = False
        self._slowdown = 0.0  # of the latest witnesses, beyond what is usual
        self._calm_requests = 0  # from which it has learnt what is usual
        self._can_judge = False
        self._accepts_until = -inf  # until then, the present slowdown is known to have another cause
        self._last_caller: Caller | None = None
        self._company_at = -inf  # when a request last followed one of another customer
        self._ticked_at = now
        self._crowders: dict[CustomerUse, str] = {}  # with the route of each

    @property
    def is_busy(self) -> bool:
        """Whether a customer runs several requests or is held back, so that ``tick`` should come often."""
        return any(one.use > 1.0 or one.is_held(self._ticked_at) for one in tuple(self._watched))

    # -- requests ------------------------------------------------------------------------------------------------

    def admits(self, now: float, caller: Caller, route_name: str) -> bool:
        """Return whether a request may start."""
        customer = self._find(caller)
        if customer is None or now - self._company_at > ALONE_S:
            return True
        route = self._routes[route_name]
        if route.weight < _MIN_WEIGHT:
            return True

        window = customer.window
        if window is None and customer.use + route.weight > 1.0:
            window = self._watch(customer)
        if window is None or customer.admits(now, window, route, self.neighbours):
            return True
        customer.note_refusal(now, route)
        return False

    def governs(self, now: float, caller: Caller, route_name: str) -> bool:
        """Return whether the window alone is to judge a request: it is a heavy customer's, and mostly statements.

        That needs witnesses, and a calm past to compare them with.
        """
        customer = self._customers.get(_name_of(caller))
        if customer is None or customer.window is None or not caller.verified or not self._can_judge:
            return False
        return (customer.is_heavy or customer.is_held(now)) and self._routes[route_name].weight >= _GOVERNED_WEIGHT

    def holds_without_evidence(self, now: float, caller: Caller) -> bool:
        """Return whether a customer's requests wait for its window, although it has not been seen to do harm."""
        customer = self._find(caller)
        window = None if customer is None else customer.window
        return customer is not None and window is not None and customer.is_held(now) and not window.has_done_harm

    def holds(self, caller: Caller) -> bool:
        """Return whether a customer's requests wait for its window."""
        customer = self._customers.get(_name_of(caller))
        return customer is not None and customer.is_held(self._ticked_at)

    def note_start(self, now: float, request: Hashable, caller: Caller, route_name: str) -> None:
        """Record that a request runs. Repeats do nothing."""
        if request in self._runs:
            return
        customer = self._find(caller)
        if customer is None:
            name = _name_of(caller)
            customer = self._customers[name] = CustomerUse(name, caller.queue_name)
        customer.share = (caller.limits if caller.account_queue else caller.tier_limits or caller.limits).weight
        self._note_caller(now, caller)

        route = self._routes[route_name]
        is_witness = not customer.is_heavy and not customer.is_held(now)
        run = self._runs[request] = Run(request, customer, route, now, is_witness, is_quick(route))
        customer.add(run)
        # A request that usually needs little may turn out to need a whole connection.
        if customer.window is None and len(customer.runs) > 1 and route.weight >= _MIN_WEIGHT:
            self._watch(customer)
        self._show_use(now, customer)

    def note_statement(self, request: Hashable, time: StatementTime) -> None:
        """Record that a running request has begun its first statement. ``time`` is read from now on."""
        if (run := self._runs.get(request)) is not None:
            run.time = time

    def note_end(self, now: float, request: Hashable, *, has_failed: bool) -> None:
        run = self._runs.pop(request, None)
        if run is None:
            return
        customer = run.customer
        statements_s = run.statements_s(now)
        duration_s = now - run.began_at - self._waits.waited_s(now, request)
        if customer.window is not None:
            customer.window.note_end(now, run.began_at, run.weight, duration_s)
            if run.is_quick and not has_failed and self._is_as_usual(run.route, statements_s):
                customer.note_quick_end(now, run)
        customer.remove(now, run, statements_s)
        self._show_use(now, customer)
        if customer.window is None and not customer.runs:
            self._forget(customer)

        # A quick failure says nothing about what a route needs.
        if not has_failed:
            run.route.note_end(statements_s, duration_s)
        if statements_s and (not has_failed or statements_s > run.route.expected_s):
            self._hear(now, run, statements_s)

    def _show_use(self, now: float, customer: CustomerUse) -> None:
        if self.neighbours is not None and customer.window is not None:
            self.neighbours.show_quick_use(now, customer.tag, customer.quick_use)

    def _is_as_usual(self, route: RouteNeeds, statements_s: float) -> bool:
        usual = on_log_scale(route.expected_s) + self._witnesses.usual_slowdown
        return self._slowdown < _OWN_SLOWDOWN and on_log_scale(statements_s) - usual < _OWN_SLOWDOWN

    def _hear(self, now: float, run: Run, statements_s: float) -> None:
        """Learn from a request that has ended."""
        route = run.route
        customer = run.customer
        witnesses = self._witnesses
        logarithm = on_log_scale(statements_s)
        if run.is_witness and route.requests >= _MIN_BASELINE_REQUESTS:
            witnesses.note_end(Testimony(run.began_at, now, logarithm - route.usual, route.variance, customer.tag))

        is_ordinary = run.is_witness and not customer.is_heavy and not customer.is_bursting
        # A route that has no baseline yet takes what it can get.
        wanted = BASELINE_REQUESTS if is_ordinary else _MIN_BASELINE_REQUESTS
        if is_ordinary and not self._has_heavy_customer:
            route.learn(logarithm)
            self._calm_requests += 1
        elif route.requests < wanted and not customer.is_held(now):
            # Without a calm past, a slowdown may only mean that the first requests were quick ones.
            route.learn(logarithm - (max(0.0, self._slowdown) if self._can_judge else 0.0))

    # -- customers -----------------------------------------------------------------------------------------------

    def _find(self, caller: Caller) -> CustomerUse | None:
        name = _name_of(caller)
        customer = self._customers.get(name)
        # A key's first requests come before its customer is known, and must not get a window besides the customer's.
        if customer is None and (customer := self._customers.pop(caller.key, None)) is not None:
            customer.name = name
            customer.account = caller.queue_name
            self._customers[name] = customer
        return customer

    def _note_caller(self, now: float, caller: Caller) -> None:
        last = self._last_caller
        if last is not caller:
            self._last_caller = caller
            if (
                last is not None
                and _name_of(last) != _name_of(caller)
                and (last.key != caller.key or last.key == NO_KEY)
            ):
                self._company_at = now

    def _watch(self, customer: CustomerUse) -> CustomerWindow | None:
        if len(self._watched) < 4 * _MAX_WATCHED:
            customer.window = self._watched[customer] = CustomerWindow(self._first_size)
            customer.peak_use = customer.use
        return customer.window

    def _unwatch(self, customer: CustomerUse) -> None:
        del self._watched[customer]
        self._crowders.pop(customer, None)
        customer.window = None
        customer.is_heavy = False
        if not customer.runs:
            self._forget(customer)

    def _forget(self, customer: CustomerUse) -> None:
        del self._customers[customer.name]

    @property
    def _first_size(self) -> float:
        return max(1.0, _FIRST_SIZE / self.processes)

    # -- ticks ---------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Hear the witnesses, and change the windows."""
        elapsed_s = min(now - self._ticked_at, _MAX_TICK_S)
        self._ticked_at = now
        newest = list(islice(reversed(self._runs.items()), _MAX_HEARD))
        self._gather_witnesses(now, [_testimony_of(now, run) for _, run in newest if _can_testify(run)])
        # The requests of the largest user may be slow for reasons of its own.
        largest = max(self._watched, key=lambda one: one.use, default=None)
        present = self._witnesses.hear(now, against=None if largest is None else largest.tag)
        self._slowdown = present.slowdown
        self._can_judge = self._calm_requests >= _MIN_CALM_REQUESTS and self._witnesses.are_present

        self._weigh_new_routes(now, newest)
        for customer in self._watched:
            self._weigh_again(now, customer)
            customer.update(now, elapsed_s, present.slowdown + self._witnesses.usual_slowdown)
        self._find_heavy_customers(now)
        self._learn_usual_slowdown(now, elapsed_s, present)
        for customer, window in self._watched.items():
            self._update_window(now, elapsed_s, customer, window)
        self._drop_idle_windows(now)

    def _gather_witnesses(self, now: float, running: list[Testimony]) -> None:
        heavy = {one.tag for one in self._watched if one.is_heavy}
        own = self._witnesses.update(now, running, without=heavy)
        if self.neighbours is not None:
            self.neighbours.show_testimonies(own)
            self._witnesses.add_from_neighbours(now, self.neighbours.testimonies(), without=heavy)

    def _weigh_new_routes(self, now: float, requests: list[tuple[Hashable, Run]]) -> None:
        """Guess from its running requests what a route needs, since a stream or a long poll may not end for long."""
        seen: Counter[RouteNeeds] = Counter()
        at_database: Counter[RouteNeeds] = Counter()
        for request, run in requests:
            if not run.route.has_ended_request and now - run.began_at > _UNKNOWN_S:
                seen[run.route] += 1
                has_waited = self._waits.waited_s(now, request) > _UNKNOWN_S / 2
                at_database[run.route] += (
                    run.is_in_statement or has_waited or 2 * run.statements_s(now) > now - run.began_at
                )
        for route, number in seen.items():
            route.weight = at_database[route] / number

    def _weigh_again(self, now: float, customer: CustomerUse) -> None:
        for run in customer.oldest_runs():
            is_long = run.is_in_statement and run.statements_s(now) > max(_LONG_STATEMENT_S, (now - run.began_at) / 2)
            customer.weigh(run, 1.0 if is_long else run.route.weight)

    def _find_heavy_customers(self, now: float) -> None:
        levels = {one: one.use if one.is_held(now) else one.mean_use for one in self._watched}
        largest = max((level / one.share for one, level in levels.items()), default=0.0)
        least = max(_MIN_HEAVY_USE, _MIN_HEAVY_PART * self._total_use())
        for customer, level in levels.items():
            stands_out = level >= least and 2.0 * level / customer.share >= largest
            # A flood is uneven, and may pause in one worker while it goes on in the others.
            window = self._watched[customer]
            has_just_harmed = window.is_on_trial or (window.has_done_harm and now - customer.held_at < _PAUSE_S)
            customer.is_heavy = customer.has_had_backlog(now) or stands_out or has_just_harmed
        self._has_heavy_customer = any(one.is_heavy for one in self._watched)

    def _total_use(self) -> float:
        """Return the use of all customers. That of those that are not watched is estimated from a sample."""
        sample = list(islice(reversed(self._runs.values()), _MAX_HEARD))
        of_others = sum(run.weight for run in sample if run.customer.window is None)
        return sum(one.use for one in self._watched) + of_others * len(self._runs) / max(1, len(sample))

    def _learn_usual_slowdown(self, now: float, elapsed_s: float, present: Hearing) -> None:
        # A slowdown that was taken as usual may have been a flood in other workers, which is over.
        is_over = self._witnesses.usual_slowdown > 0.0 and present.slowdown < -2.0 * present.error
        if is_over or now < self._accepts_until:
            self._witnesses.usual_slowdown += present.slowdown * (1.0 - exp(-elapsed_s / _ACCEPT_S))
        elif not self._has_heavy_customer or present.slowdown < -present.error:
            self._witnesses.usual_slowdown += present.slowdown * (1.0 - exp(-elapsed_s / _LEARN_S))

    def _update_window(self, now: float, elapsed_s: float, customer: CustomerUse, window: CustomerWindow) -> None:
        witnesses = self._witnesses
        is_held = customer.is_held(now)
        if not is_held and not window.is_on_trial:
            # A window that is not used proves nothing. And that of a customer that is alone has not held it back.
            window.size = min(window.size, max(self._first_size, 2.0 * customer.peak_use))
        if not is_held and not customer.is_heavy:
            return

        hearing = witnesses.hear(now, since=window.judged_from, against=customer.tag)
        if window.is_on_trial:
            present = witnesses.hear(now, against=customer.tag)
            if window.judge_cut(now, min(customer.use, customer.use_at_fault()), present, hearing):
                witnesses.usual_slowdown += max(0.0, self._slowdown)
                self._slowdown = 0.0
        elif hearing.strain is Strain.SLOW and customer.is_heavy and now >= self._accepts_until:
            self._cut_unless_steady(now, customer, window, hearing)
        elif not customer.is_stuck:
            self._open(now, elapsed_s, customer, window, hearing)

    def _open(
        self, now: float, elapsed_s: float, customer: CustomerUse, window: CustomerWindow, hearing: Hearing
    ) -> None:
        is_held = customer.is_held(now)
        if is_held and customer.is_held_behind_long_lines(self._waits.is_waiting):
            return

        has_seen_customer = not is_held or hearing.latest_at >= customer.held_since
        if hearing.is_as_usual and has_seen_customer:
            customer.note_harmless_use(elapsed_s)
            window.widen(now, _HEADROOM * min(customer.use, customer.mean_use))
        if is_held:
            window.grow(now, min(elapsed_s, now - customer.held_since), hearing, customer.request_s(now))

    def _cut_unless_steady(self, now: float, customer: CustomerUse, window: CustomerWindow, hearing: Hearing) -> None:
        if all(one.is_steady(now) for one in self._watched if one.is_heavy):
            self._witnesses.usual_slowdown += hearing.slowdown
            self._accepts_until = now + 2.0 * _ACCEPT_S
            return

        # A hiccup delays all statements that run in one moment, so later witnesses must be slow too.
        customer.hold_running_routes()
        slow_since = window.brake(now, customer.use_at_fault())
        if self._witnesses.hear(now, since=slow_since + _HICCUP_S, against=customer.tag).strain is not Strain.SLOW:
            return

        window.cut(now, customer.use_at_fault(), hearing.slowdown, is_running=bool(customer.runs))
        if 2.0 * customer.use > self._total_use():
            routes = customer.use_by_route()
            self._crowders[customer] = max(routes, key=routes.__getitem__).name

    def _drop_idle_windows(self, now: float) -> None:
        free = sorted((one for one in self._watched if not one.is_held(now)), key=lambda one: one.peak_use)
        surplus = len(self._watched) - _MAX_WATCHED
        for number, customer in enumerate(free):
            is_idle = customer.peak_use < 0.5 and len(customer.runs) < 2 and now - customer.held_at > ALONE_S
            if number < surplus or is_idle:
                self._unwatch(customer)

    def crowders(self, now: float) -> list[Crowder]:
        """Return who has used most of the database while it was slow, and still does so or is held back for that."""
        found = []
        for customer, route in tuple(self._crowders.items()):
            window = customer.window
            if window is not None and window.is_cut:
                is_slow_now = now - window.slow_at < _REPORTED_S
                if is_slow_now or customer.is_held(now):
                    found.append(Crowder(customer.account, route, is_slow_now))
        return found


def _name_of(caller: Caller) -> str:
    return caller.key if caller.is_unnamed and caller.key != NO_KEY else caller.queue_name


def _can_testify(run: Run) -> bool:
    return run.is_witness and run.is_in_statement and run.route.requests >= _MIN_BASELINE_REQUESTS


def _testimony_of(now: float, run: Run) -> Testimony:
    slowdown = on_log_scale(run.statements_s(now)) - run.route.usual
    return Testimony(run.began_at, now, slowdown, run.route.variance, run.customer.tag)
