"""Judges a run of the demo."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from .scenario import ACTS, FAIR, MAX_SLOWDOWN, QUIET, Act, ActResult

# A load generator that falls further behind indicates an overloaded machine.
_MAX_LAG_MS: Final = 50.0


def failure_reason(results: Mapping[Act, ActResult]) -> str:
    """Return why the run fails to show that fair queues keep the quiet customers fast; empty if it passes."""
    p99s = [results[act].percentile(0.99) for act in ACTS]
    baseline, _, shared, fair = p99s
    if any(math.isnan(p99) for p99 in p99s):
        reason = "It measured no request of a quiet customer."
    elif rejected := sum(results[FAIR].rejected[role] for role in QUIET):
        reason = f"{rejected} requests of quiet customers were rejected or got no response with fair queues."
    elif fair > MAX_SLOWDOWN * baseline:
        reason = f"With fair queues the quiet customers waited more than {MAX_SLOWDOWN:.0f} times as long as alone."
    elif shared <= MAX_SLOWDOWN * baseline:
        reason = "The flood slowed no customer in the shared queue, so this run proves nothing."
    else:
        return ""

    lag_ms = max(result.lag_ms for result in results.values())
    if lag_ms < _MAX_LAG_MS:
        return f"{reason} Run the demo again, and report a bug if the result is the same."
    return f"{reason} This machine is busy (the customers were up to {lag_ms:.0f} ms late): try again when it is idle."
