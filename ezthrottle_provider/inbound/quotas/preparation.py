"""Works out once what all requests of an account have in common: its quotas, their windows, and the ledger's step.

This only saves time. What is missing here is worked out anew, with the same result.
"""

from collections import OrderedDict
from math import ceil, floor
from typing import Final

from msgspec.structs import replace

from ezthrottle_provider.headers import Policy
from ezthrottle_provider.inbound.routes import RouteQuota
from ezthrottle_provider.internal.bounded import put_bounded
from ezthrottle_provider.ledger.prepared import NO_EVENT, Events, PreparedStep
from ezthrottle_provider.ledger.steps import IGNORES, REJECTS, Entry, storable
from ezthrottle_provider.ledger.usage import REQUESTS, parse_terms
from ezthrottle_provider.scheduling import Caller

from .charges import Charge, PreparedCharges, position_of_longest
from .configured import ConfiguredQuotas
from .quota import EPSILON_S
from .tariffs import Tariff
from .windows import Windows, pins_of

# Each takes about 2 kB. Anybody can invent addresses, so these have a table of their own.
_MAX_OF_CUSTOMERS: Final = 5_000
_MAX_OF_ADDRESSES: Final = 1_000
_DAY_S: Final = 86_400

type _Table = OrderedDict[tuple[object, ...], PreparedCharges]


class Preparation:
    """Thread-safe. Call ``clear`` after each change to the configured quotas or to the windows."""

    def __init__(self, configured: ConfiguredQuotas, windows: Windows) -> None:
        self._configured = configured
        self._windows = windows
        self.clear()

    def clear(self) -> None:
        # The tables are replaced, so that what another thread is preparing goes to the old ones.
        self._tables: tuple[_Table, _Table] = (OrderedDict(), OrderedDict())

    def find(self, caller: Caller, route: RouteQuota | None, now: float) -> PreparedCharges:
        table = self._tables[caller.is_unnamed]
        key = (caller.account, caller.tier, caller.quota, caller.calendar, route)
        prepared = table.get(key)
        if prepared is None or not prepared.starts <= now < prepared.ends:
            prepared = self._prepare(caller, route, now)
            put_bounded(table, key, prepared, _MAX_OF_ADDRESSES if caller.is_unnamed else _MAX_OF_CUSTOMERS)
        return prepared

    def _prepare(self, caller: Caller, route: RouteQuota | None, now: float) -> PreparedCharges:
        account = storable(caller.account)
        has_customer = not caller.is_unnamed
        calendar = self._configured.calendar_of(caller.account, caller.calendar)
        tariff = self._configured.tariff_of(caller, calendar)
        row = tariff.row(account, REQUESTS, 1, now)
        utc_midnight = now - now % _DAY_S
        starts = max(row.day_starts, utc_midnight)
        ends = min(row.day_ends, utc_midnight + _DAY_S)

        items = []
        policies = {}
        is_plain = True
        for quota in self._configured.for_request(caller, route):
            charge = self._windows.charge_of(quota, account, calendar, now, is_customer=has_customer)
            items.append(charge)
            policies[quota.name] = Policy(quota.name, quota.amount, quota.counted_unit, charge.window.length_s, 0, 0, 0)
            starts = max(starts, charge.window.starts)
            ends = min(ends, charge.window.ends)
            is_plain = is_plain and not (quota.is_in_unit or quota.statuses)
        row.entry = position_of_longest(tariff, REQUESTS, items)

        shown = tuple(policies.values()) if len(policies) == len(items) else ()
        prepared = PreparedCharges(account, has_customer, tariff, items, row, starts, ends - EPSILON_S, shown)
        if items and is_plain:
            prepared.step = _step_of(prepared)
        return prepared


def complete_entry(entry: Entry, charge: Charge, tariff: Tariff, *, has_customer: bool, enforces: bool) -> None:
    """Say what a quota does at which count."""
    entry.check = REJECTS if enforces and charge.quota.rejects else IGNORES
    if has_customer and not charge.quota.is_zone_guard:
        entry.alert_at, entry.alerts = tariff.alerts_of(charge.quota)


def _step_of(prepared: PreparedCharges) -> PreparedStep:
    terms = parse_terms(prepared.row.terms)
    entries = []
    events = []
    for position, charge in enumerate(prepared.items):
        entry = replace(charge.entry, cost=1, holds_open=not prepared.has_customer)
        complete_entry(entry, charge, prepared.tariff, has_customer=prepared.has_customer, enforces=True)
        onwards = min(NO_EVENT, floor(entry.amount)) if entry.check == REJECTS else NO_EVENT
        # See ``Row.counted_overage``.
        if position == prepared.row.entry and terms.included is not None and not terms.span:
            onwards = min(onwards, terms.included + 1)
        amount, *percents = map(int, (entry.alerts or "0").split())
        entries.append(entry)
        events.append(Events(onwards, tuple([ceil(amount * percent / 100) for percent in percents])))
    return PreparedStep(entries, events, prepared.row, pins_of(prepared.items, None))
