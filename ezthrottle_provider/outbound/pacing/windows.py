"""Windows: a budget as it is written, such as 20 points an hour. No hour has more, wherever it begins. Pure.

A bucket would allow twice as much in its first hour. What was taken is kept in sixty slots, each until a whole window
after its end. So a sixtieth of the budget may stay unused; of one for a second, a thirtieth.
"""

from __future__ import annotations

from math import floor
from typing import Final, NamedTuple

__all__ = ["BudgetAmount", "BudgetWindow"]

SLOTS: Final = 60
_LATE_S: Final = 0.05  # a call may arrive, at most a slot


class BudgetAmount(NamedTuple):
    """So many units in a window."""

    unit: str
    amount: float
    window_s: float


class BudgetWindow:
    """What was ``taken`` of a quota, by the time at which it counts no more. Times in seconds of any one clock."""

    __slots__ = ("quota", "taken")

    def __init__(self, quota: BudgetAmount) -> None:
        self.quota = quota
        self.taken: dict[float, float] = {}

    @property
    def name(self) -> str:
        """What it is stored as. Its amount may change."""
        return f"{self.quota.unit}/{self.quota.window_s:.0f}"

    def left(self, now: float) -> float:
        """Return what is left. Changes nothing, so that any thread may ask."""
        return self.quota.amount - sum(units for until, units in self.taken.copy().items() if until > now)

    def wait_s(self, now: float, units: float) -> float:
        """Return in how long so much is left."""
        self.taken = {until: taken for until, taken in self.taken.items() if until > now}
        missing, at = units - self.left(now), now
        for until in sorted(self.taken) if units and missing > 0.0 else ():
            missing, at = missing - self.taken[until], until
            if missing <= 0.0:
                break
        return at - now

    def take(self, at: float, units: float) -> None:
        """Count what a call at that time uses; below zero: what it did not use after all."""
        slot_s = self.quota.window_s / SLOTS
        until = (floor((at + min(_LATE_S, slot_s)) / slot_s) + 1 + SLOTS) * slot_s
        self.taken[until] = max(0.0, self.taken.get(until, 0.0) + units)
