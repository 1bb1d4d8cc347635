"""The running requests of one customer, as its window counts them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from itertools import islice
from math import exp, inf
from typing import Final
from zlib import crc32

from .neighbours import Neighbours
from .routes import RouteNeeds
from .statement_time import StatementTime
from .window import CustomerWindow

# Beside its window, a customer may run a *page*: so many quick requests, if they need at most so long together.
_PAGE_REQUESTS: Final = 8.0
_PAGE_S: Final = 2.0
_QUICK_S: Final = _PAGE_S / 2

# A request on a quick route is *late* after this many times what is usual, and not before this time.
_LATE_FACTOR: Final = 5.0
_MIN_LATE_S: Final = 0.3
_MAX_LATE_ON_ROUTE: Final = 2
_MAX_LATE: Final = 4

# A customer counts as held back for this long after a refusal. Each tick asks again for the requests that wait.
_HELD_S: Final = 0.3
# For this long after it has slowed the others, its requests on the same routes are no page.
_AFTER_CUT_S: Final = 10.0
_BACKLOG_S: Final = 0.5
_AFTER_BACKLOG_S: Final = 2.0
# So many requests of one route at the app's pools are a *long line*, which keeps a pool busy until the next ones start.
_LONG_LINE: Final = 32
_GROWN: Final = 1.4
# These are the time constants of its use.
_MEAN_USE_S: Final = 1.0
_HARMLESS_USE_S: Final = 2.0
_PEAK_USE_S: Final = 20.0
_MAX_INSPECTED: Final = 256  # running requests
# Sums of weights are inexact.
_EPSILON: Final = 1e-6


@dataclass(slots=True, eq=False, repr=False)
class Run:
    """A running request."""

    request: Hashable
    customer: CustomerUse
    route: RouteNeeds
    began_at: float
    is_witness: bool
    is_quick: bool
    weight: float = 0.0
    time: StatementTime | None = None  # None until its first statement

    @property
    def is_in_statement(self) -> bool:
        return self.time is not None and self.time.running > 0

    def statements_s(self, now: float) -> float:
        return 0.0 if self.time is None else self.time.total_s(now)


class CustomerUse:
    """``window`` is set while the customer is *watched*: from two requests at once, until it has long had fewer."""

    def __init__(self, name: str, account: str) -> None:
        self.name = name
        self.account = account
        self.share = 1.0  # the weight of its plan
        self.runs: dict[Run, None] = {}  # the oldest first
        self.use = 0.0  # the sum of their weights
        self.quick_use = 0.0  # of those on quick routes
        self.window: CustomerWindow | None = None
        self.is_heavy = False

        self._ticked_use = 0.0  # at the last tick
        self.mean_use = 0.0
        self.peak_use = 0.0
        self.held_at = -inf
        self.held_since = -inf
        self._backlog_at = -inf  # when it had last been held back for a while
        self._harmless_use = 0.0  # its mean while the others were as quick as usual
        self._page = 0.0  # the quick use that has been seen to be harmless
        self._held_routes: set[RouteNeeds] = set()  # these have a backlog, so their requests are no page
        self._late: dict[RouteNeeds, int] = {}
        self._returned_at: dict[RouteNeeds, float] = {}
        self._longest_quick_s = 0.0  # of its requests on quick routes

    @property
    def tag(self) -> int:
        """A number that stands for the customer in all workers."""
        return crc32(self.name.encode(errors="replace"))

    def is_held(self, now: float) -> bool:
        return now - self.held_at < _HELD_S

    @property
    def is_bursting(self) -> bool:
        return self.use > 2.0 * self.mean_use + 1.0

    def has_had_backlog(self, now: float) -> bool:
        return now - self._backlog_at < _AFTER_BACKLOG_S

    def is_steady(self, now: float) -> bool:
        """Return whether it wants and uses what has been harmless so far, so that a slowdown has another cause."""
        if self.has_had_backlog(now) or self.window is None or self.window.is_distrusted(now):
            return False
        return self._harmless_use >= 1.0 and max(self.mean_use, self.use / _GROWN) <= _GROWN * self._harmless_use

    def note_harmless_use(self, elapsed_s: float) -> None:
        """Record that the others are as quick as usual."""
        self._harmless_use += (self.mean_use - self._harmless_use) * (1.0 - exp(-elapsed_s / _HARMLESS_USE_S))

    def is_stuck_on(self, route: RouteNeeds) -> bool:
        late = self._late
        return bool(late) and (late.get(route, 0) >= _MAX_LATE_ON_ROUTE or sum(late.values()) >= _MAX_LATE)

    def is_held_behind_long_lines(self, is_waiting: Callable[[Hashable], bool]) -> bool:
        """Return whether each route that is held back has a long line. ``is_waiting``: a request waits at a pool."""
        lines = Counter(run.route for run in islice(reversed(self.runs), _MAX_INSPECTED) if is_waiting(run.request))
        return bool(self._held_routes) and all(lines[route] >= _LONG_LINE for route in self._held_routes)

    def admits(self, now: float, window: CustomerWindow, route: RouteNeeds, neighbours: Neighbours | None) -> bool:
        if self.is_stuck_on(route):
            return False
        if window.admits(now, self.use, route.weight):
            return True
        if route in self._held_routes or not is_quick(route):
            return False
        page = min(_PAGE_REQUESTS, _PAGE_S / max(route.expected_s, _EPSILON))
        if neighbours is not None:
            page -= neighbours.quick_use(now, self.tag)
        return self.quick_use + route.weight <= max(page, self._page) + _EPSILON

    def note_quick_end(self, now: float, run: Run) -> None:
        """Record that a request is ending as quickly as usual, so the database has room for one more."""
        if self.window is not None and not self.window.is_distrusted(now):
            self._page = max(self._page, self.quick_use + 1.0)
            self._held_routes.discard(run.route)

    def note_refusal(self, now: float, route: RouteNeeds) -> None:
        if not self.is_held(now):
            self.held_since = now
        self.held_at = now
        if now - self.held_since >= _BACKLOG_S:
            self._backlog_at = now
        self._held_routes.add(route)

    def use_at_fault(self) -> float:
        """Return the use of the routes that are held back, or else of all. Its other requests may have piled up."""
        held = sum(use for route, use in self.use_by_route().items() if route in self._held_routes)
        return held or max(self.use, self.mean_use)

    def hold_running_routes(self) -> None:
        """Unless it has a backlog, count the next requests on the routes that it uses now against its window alone."""
        if not self._held_routes:
            self._held_routes.update(self.use_by_route())

    def use_by_route(self) -> dict[RouteNeeds, float]:
        found: dict[RouteNeeds, float] = {}
        for run in self.oldest_runs():
            found[run.route] = found.get(run.route, 0.0) + run.weight
        return found

    def add(self, run: Run) -> None:
        self.runs[run] = None
        self.weigh(run, run.route.weight)

    def remove(self, now: float, run: Run, statements_s: float) -> None:
        del self.runs[run]
        self.weigh(run, 0.0)
        if not self.runs:
            self.use = self.quick_use = 0.0
        if self.window is None or not statements_s:
            return

        self._returned_at[run.route] = now
        self._late.pop(run.route, None)
        if run.is_quick:
            self._longest_quick_s = max(self._longest_quick_s, statements_s)

    def weigh(self, run: Run, weight: float) -> None:
        self.use += weight - run.weight
        if run.is_quick:
            self.quick_use += weight - run.weight
        run.weight = weight

    def oldest_runs(self) -> list[Run]:
        return list(islice(self.runs, _MAX_INSPECTED))

    def request_s(self, now: float) -> float:
        """Return for how long the requests that are held back will use the database, at a guess."""
        oldest = next(iter(self.runs), None)
        expected_s = [route.latest_s if route.has_ended_request else _PAGE_S for route in self._held_routes]
        return max((0.0 if oldest is None else oldest.statements_s(now), *expected_s))

    def update(self, now: float, elapsed_s: float, slowdown: float) -> None:
        """Let time pass. ``slowdown`` is that of the other customers."""
        # A burst may have come just now, after a long pause between two ticks.
        lasting = min(self.use, self._ticked_use) if elapsed_s > _HELD_S / 2 else self.use
        self._ticked_use = self.use
        self.mean_use += (lasting - self.mean_use) * (1.0 - exp(-elapsed_s / _MEAN_USE_S))
        decay = exp(-elapsed_s / _PEAK_USE_S)
        self.peak_use = max(self.use, self.peak_use * decay)
        self._longest_quick_s *= decay
        self._page = min(self._page, 2.0 * self.peak_use)
        window = self.window
        is_watched_closely = window is not None and (window.is_on_trial or now - window.slow_at < _AFTER_CUT_S)
        if not self.is_held(now) and not is_watched_closely:
            self._held_routes.clear()

        runs = self.oldest_runs()
        self._returned_at = {run.route: self._returned_at.get(run.route, -inf) for run in runs}
        self._late = Counter(run.route for run in runs if self._is_late(now, run, slowdown))

    def _is_late(self, now: float, run: Run, slowdown: float) -> bool:
        """Return whether a quick request takes long, although the others' do not and its own never have."""
        if not run.is_quick or not run.is_in_statement or run.began_at < self._returned_at[run.route]:
            return False
        usual_s = run.route.expected_s * exp(max(0.0, slowdown))
        return run.statements_s(now) > max(_MIN_LATE_S, _LATE_FACTOR * usual_s, 2.0 * self._longest_quick_s)

    @property
    def is_stuck(self) -> bool:
        return any(map(self.is_stuck_on, self._held_routes))


def is_quick(route: RouteNeeds) -> bool:
    return route.expected_s <= _QUICK_S
