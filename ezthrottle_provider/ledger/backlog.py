"""What a process has yet to add to the store: usage that nobody waits for, plans, and what it serves in an outage."""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Mapping
from itertools import islice
from typing import Final

from msgspec.structs import replace

from .plans import Plan
from .steps import DECIMALS, IGNORES, Entry, Row, Step

# Of each kind; about 30 MB. Further customers share one row of the report, and their counts and plans are dropped.
_MAX_ITEMS: Final = 100_000
_OVERFLOW_CUSTOMER: Final = "*"
# A store needs about a millisecond for so many, and every SQLite takes their variables in one statement.
_BATCH_SIZE: Final = 40


class Backlog:
    """Adds up by counter and by row. Use it under the ledger's lock."""

    def __init__(self) -> None:
        self._entries: dict[tuple[str, str], Entry] = {}
        self._rows: dict[tuple[str, str, str], list[int]] = {}
        self._unanswered: deque[Step] = deque(maxlen=_MAX_ITEMS)  # they may have been applied, so they stay as they are
        self.plans: dict[str, Plan] = {}

    def __bool__(self) -> bool:
        return bool(self._entries or self._rows or self._unanswered or self.plans)

    @property
    def batches(self) -> int:
        """How many steps ``take`` would return."""
        return len(self._unanswered) + -(-max(len(self._entries), len(self._rows)) // _BATCH_SIZE)

    def add(self, step: Step, now: float) -> None:
        """Keep a step whose mode is "add" or "undo"."""
        if step.number:
            self._unanswered.append(step)
            return
        for entry in step.entries:
            self._add_entry(entry, now)
        for row in step.rows:
            self.add_row(row)

    def add_row(self, row: Row) -> None:
        name = row[:3]
        if name not in self._rows and len(self._rows) >= _MAX_ITEMS:
            name = (row.month, _OVERFLOW_CUSTOMER, row.tier)
        counts = self._rows.setdefault(name, [0, 0, 0])
        counts[0] += row.requests
        counts[1] += row.over_quota
        counts[2] += row.tokens

    def add_plan(self, account: str, plan: Plan) -> None:
        earlier = self.plans.get(account)
        has_room = earlier is not None or len(self.plans) < _MAX_ITEMS
        if has_room and (earlier is None or plan.stated_at >= earlier.stated_at):
            self.plans[account] = plan

    def take(self) -> Step | None:
        """Remove and return the next step to send; None if there is none."""
        if self._unanswered:
            return self._unanswered.popleft()
        if not self._entries and not self._rows:
            return None

        entries = [entry for entry in _pop_oldest(self._entries).values() if entry.cost or entry.opens]
        rows = [Row(*name, *counts) for name, counts in _pop_oldest(self._rows).items() if any(counts)]
        return Step(entries, rows, "add")

    def take_plans(self) -> Mapping[str, Plan]:
        return _pop_oldest(self.plans)

    def accounts(self) -> set[str]:
        found = {*self.plans, *(account for account, _ in self._entries), *(name[1] for name in self._rows)}
        for step in self._unanswered:
            found.update([entry.account for entry in step.entries], [row.customer for row in step.rows])
        return found

    def forget(self, accounts: Container[str]) -> None:
        self._entries = {name: entry for name, entry in self._entries.items() if entry.account not in accounts}
        self._rows = {name: counts for name, counts in self._rows.items() if name[1] not in accounts}
        self.plans = {account: plan for account, plan in self.plans.items() if account not in accounts}
        for step in self._unanswered:
            step.entries = [entry for entry in step.entries if entry.account not in accounts]
            step.rows = [row for row in step.rows if row.customer not in accounts]

    def _add_entry(self, entry: Entry, now: float) -> None:
        if not (entry.cost or entry.opens):
            return
        name = (entry.account, entry.label)
        earlier = self._entries.get(name)
        if earlier is not None and earlier.ends > now:
            earlier.cost = round(earlier.cost + entry.cost, DECIMALS)
            earlier.opens += entry.opens
        elif earlier is not None or len(self._entries) < _MAX_ITEMS:
            self._entries[name] = replace(entry, check=IGNORES, is_sample=False)


def _pop_oldest[K, V](items: dict[K, V]) -> dict[K, V]:
    return {name: items.pop(name) for name in list(islice(items, _BATCH_SIZE))}
