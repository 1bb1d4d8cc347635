"""Learns which units the app reports, so that a quota in any other unit counts requests or is warned of.

A word such as "calls" means requests, unless the app reports a unit of that name. Until it does, the quota has a
*stand-in*: a quota of requests with counters of its own. The quota's own counters only ever hold what the app has
reported. So they stay right when the stand-in is dropped, and a count in them proves that the app reports the unit.
A used-up stand-in does not block a route that has never succeeded, which may be the one that reports.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from msgspec import Struct

# A provider records the units before it has loaded the quotas.
if TYPE_CHECKING:
    from .counters import Charge, Quota

# A unit is warned of after this many successful requests without it, to routes whose own quota has it.
_MAX_ROUTE_MISSES: Final = 20
# A customer's quota also covers routes that do not use its unit, so it gets more requests, and some time.
_MAX_MISSES: Final = 100
_MIN_WAIT_S: Final = 60.0
_MAX_UNITS: Final = 1_000  # reported ones that no quota has so far

_NEVER_REPORTED: Final = (
    "no request to this process has reported {unit!r} so far, so the quota in {unit} has limited nothing: call "
    "set_cost or take_quota, or leave the unit out to count requests. If it is only rare, list it in reported_units"
)
_REPORTED_LATE: Final = (
    "the app reports {unit!r}, but until now this process has counted every request against the quota in {unit}: "
    'set reported_units = ["{unit}"]'
)


class _Misses(Struct):
    """The successful requests that have not reported a unit of their quotas."""

    first_at: float
    total: int = 0
    on_routes: int = 0


class ReportedUnits:
    """What is known about the units of quotas. It needs no lock: a race can only delay it by one request."""

    def __init__(self) -> None:
        self.assumed: set[str] = set()  # the units that are taken to mean requests
        self.awaited: set[str] = set()  # the units of quotas that are neither reported nor warned of so far
        self.warnings: dict[str, str] = {}  # ids by text; they wait here, since the caller may hold a lock
        self._reported: set[str] = set()
        self._misses: dict[str, _Misses] = {}

    def expect(self, quota: Quota) -> None:
        """Register a configured quota."""
        if quota.unit == "requests" or quota.unit in self._reported:
            return
        self.awaited.add(quota.unit)
        if quota.stand_in is not None:
            self.assumed.add(quota.unit)

    def record(self, units: Iterable[str]) -> None:
        """Record that the app reports these units."""
        for unit in units:
            if unit in self.assumed and unit in self._misses:
                self.warnings[_REPORTED_LATE.format(unit=unit)] = "W045"
            if unit in self.awaited or len(self._reported) < _MAX_UNITS:
                self._reported.add(unit)
            self.awaited.discard(unit)
            self.assumed.discard(unit)

    def with_stand_ins(self, quotas: Iterable[Quota]) -> tuple[Quota, ...]:
        """Return the quotas, each followed by its stand-in if its unit is taken to mean requests."""
        found = []
        for quota in quotas:
            found.append(quota)
            if quota.stand_in is not None and quota.unit in self.assumed:
                found.append(quota.stand_in)
        return tuple(found)

    def applies(self, quota: Quota, used: int) -> bool:
        """Learn from a quota's stored count. Return False for a stand-in whose unit has turned out to be reported."""
        if quota.stand_in is not None and used > 0:
            self.record([quota.unit])
        return quota.stands_for is None or quota.stands_for.unit in self.assumed

    def observe(self, charges: Iterable[Charge], status: int, now: float) -> None:
        """Look at the charges of a finished request, to find the units that nothing reports."""
        awaited = [charge for charge in charges if charge.quota.unit in self.awaited]
        self.record(charge.quota.unit for charge in awaited if charge.counter.used)

        missing = {charge.quota.unit: charge.quota for charge in awaited}
        for unit, quota in missing.items():
            should_count = status in quota.statuses if quota.statuses else 200 <= status < 400
            if not should_count or unit in self._reported:
                continue
            misses = self._misses.setdefault(unit, _Misses(now))
            misses.total += 1
            if quota.route:
                misses.on_routes += 1

            is_overdue = misses.total >= _MAX_MISSES and now - misses.first_at >= _MIN_WAIT_S
            seems_unused = is_overdue or misses.on_routes >= _MAX_ROUTE_MISSES
            if seems_unused and unit not in self.assumed:
                self.awaited.discard(unit)
                self.warnings[_NEVER_REPORTED.format(unit=unit)] = "W043"

    def flush_warnings(self, warn: Callable[[str, str], None]) -> None:
        """Pass the id and the text of each new warning to ``warn``."""
        warnings, self.warnings = self.warnings, {}
        for text, id_ in tuple(warnings.items()):
            warn(id_, text)
