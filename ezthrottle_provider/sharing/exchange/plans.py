"""Keeps each customer's *plan* beside its counts: the tier, quota, time zone and billing day that the app last stated.

The names of a customer's counters follow from its plan. So a process that has not served the customer needs the plan
to read its usage, or to refund some. Requests never read a stored plan, because the app states theirs.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Final, NamedTuple

from ezthrottle_provider.customers import Customer

_FIELDS: Final = ("tier", "quota", "timezone", "billing_day")
_MAX_UNSAVED: Final = 100_000


class Plan(NamedTuple):
    """A plan as it is stored. Of two for one customer, the one that was stated later holds."""

    stated_at: float  # Unix time; 0 if the app has only named the customer
    expires_at: float
    fields: str  # JSON

    @classmethod
    def of(cls, customer: Customer, now: float, lifetime_s: float, *, is_stated: bool = True) -> Plan:
        fields = json.dumps(plan_fields(customer), separators=(",", ":"))
        return cls(now if is_stated else 0.0, now + lifetime_s, fields)

    def as_customer(self, account: str) -> Customer | None:
        """Return the customer with this plan; None if this release cannot read it."""
        try:
            fields = json.loads(self.fields)
            return Customer(account.removeprefix("id:"), **{name: fields[name] for name in _FIELDS if name in fields})
        except (TypeError, ValueError):
            return None


def plan_fields(customer: Customer) -> dict[str, object]:
    """Return those fields of a customer's plan that are set."""
    return {name: value for name in _FIELDS if (value := getattr(customer, name))}


class UnsavedPlans:
    """The plans that a store has yet to receive, by account. Thread-safe."""

    def __init__(self) -> None:
        self._plans: dict[str, Plan] = {}
        self._lock = threading.Lock()

    def add(self, account: str, plan: Plan) -> None:
        """Add a plan, unless there are too many. The app states it again after five minutes of its traffic."""
        with self._lock:
            earlier = self._plans.get(account)
            if earlier is None and len(self._plans) >= _MAX_UNSAVED:
                return
            if earlier is None or plan.stated_at or not earlier.stated_at:
                self._plans[account] = plan

    def get(self, account: str) -> Plan | None:
        return self._plans.get(account)

    def oldest(self, at_most: int | None = None) -> dict[str, Plan]:
        with self._lock:
            return dict(islice(self._plans.items(), at_most))

    def remove(self, plans: Mapping[str, Plan]) -> None:
        """Remove plans that have been saved, but not those that have replaced them meanwhile."""
        with self._lock:
            for account, plan in plans.items():
                if self._plans.get(account) is plan:
                    del self._plans[account]

    def forget(self, matches: Callable[[str], bool]) -> None:
        self.remove({account: plan for account, plan in self.oldest().items() if matches(account)})
