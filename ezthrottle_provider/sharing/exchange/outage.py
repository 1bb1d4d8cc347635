"""The deadlines of a process that cannot reach Redis, and is therefore in *degraded mode*. No I/O.

In degraded mode the process keeps its fair queue, uses an equal share of every shared limit, and reports its charges
(the costs of its requests) later. If other processes had leased the rest of a limit, then for the first half of the
config's ``max_wait`` it uses no more slots than it had leased, because the requests of those processes may still run.

*Data loss.* An emptied Redis knows no leases, and would grant slots that are in use. So no process takes new slots
until all have reported their running requests: leases are frozen for half a second, and a degraded process stays
degraded until the others have had time to reconnect.

*Rejoining.* A process that reconnects later also leaves degraded mode later, and meanwhile uses its equal share without
a lease. So a process that has waited for the others leases at most its own equal share for another ``_REJOIN_DELAY_S``.
"""

from __future__ import annotations

from math import inf
from typing import Final

# Redis keeps the leases of an unreachable process at least this long.
_LEASES_KEPT_S: Final = 1.0
# All processes reconnect and report their running requests within this time.
_REJOIN_DELAY_S: Final = 0.75


class Outage:
    """One period of degraded mode."""

    def __init__(self, began_at: float, *, max_wait: float) -> None:
        self.began_at = began_at
        self._full_share_at = began_at + max_wait / 2.0
        self._rejoin_at: float | None = None  # None while Redis does not answer
        self.others_degraded_until = -inf  # the latest time at which another process rejoins

    def note_failure(self) -> None:
        self._rejoin_at = None

    def note_reply(self, now: float, *, lost_data: bool, processes: int) -> float:
        """Return from when the process may take leases again, because Redis knows the others' running requests."""
        if self._rejoin_at is None:
            has_no_leases = lost_data or now - self.began_at > _LEASES_KEPT_S
            must_wait_for_others = has_no_leases and processes > 1
            delay_s = _REJOIN_DELAY_S if must_wait_for_others else 0.0
            self._rejoin_at = now + delay_s
            self.others_degraded_until = self._rejoin_at + delay_s
        return self._rejoin_at

    def is_full_share_due(self, now: float) -> bool:
        """Return True, once, when the process may begin to use its full share of each limit."""
        if now < self._full_share_at:
            return False
        self._full_share_at = inf
        return True
