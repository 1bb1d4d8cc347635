"""The lag bound over ten million grants: two backlogged customers differ by at most (D + 1) · (c_i/w_i + c_j/w_j).

    python -m loadtests.bench_lag_bound [--grants 10000000]

Seeded runs on a fake clock, each a cold start of 8 customers with random weights, slots and costs, refunds, cancels
and newcomers; every interval of every pair is checked. Holds with no violation. One shared FIFO is the control.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from tests.scheduling.fairness.churn import measure_lag
from tests.scheduling.fairness.controls import SharedFifo
from tests.scheduling.fairness.judge import unbounded
from tests.scheduling.fairness.lag import Lag

__all__ = ["FULL", "Plan", "measure"]

GRANTS_PER_RUN = 10_000  # many cold starts rather than few long runs: that is where costs are least known


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How many grants, over all runs."""

    grants: int


FULL = Plan(grants=10_000_000)


def measure(plan: Plan) -> Report:
    """Run seed after seed, and then the control."""
    report = Report("The lag bound")
    started = time.perf_counter()
    total = Lag(0, 0, 0.0, "")
    seed = 0
    while total.grants < plan.grants:
        lag = measure_lag(unbounded, grants=min(GRANTS_PER_RUN, plan.grants - total.grants), seed=seed)
        total += lag
        if lag.violations:
            print(f"violated: {lag.worst:.3f} of the bound, {lag.where}", flush=True)
        seed += 1
        if seed % 50 == 0:
            print(f"{total.grants:>10,} grants, at most {total.worst:.3f} of the bound ({total.where})", flush=True)
    report.figures(grants=total.grants, us_per_grant=round((time.perf_counter() - started) / total.grants * 1e6, 2))
    control = Lag(0, 0, 0.0, "")
    for seed in range(10):
        control += measure_lag(lambda slots: SharedFifo(slots=slots), grants=2000, seed=seed)
    report.at_most("violations", total.violations, 0)
    report.above("control_fifo_violations", control.violations, 0)
    report.figures(worst_part_of_bound=round(total.worst, 4), control_fifo_worst=round(control.worst, 1))
    return report


if __name__ == "__main__":
    run(measure, FULL)
