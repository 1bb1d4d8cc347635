"""Judges a scenario behind a queue, against the same service without one, or with the ideal limit."""

from dataclasses import replace
from math import inf
from statistics import median
from typing import NamedTuple

from testsupport.simulation.traffic import (
    Outcome,
    Summary,
)


class Verdict(NamedTuple):
    is_right: bool | None  # None: the scenario cannot be judged
    extra_loss: float  # per cent of the judged requests that were lost, beyond those of the reference
    text: str


def _lost(requests) -> float:
    return 100 * sum(request.outcome is not Outcome.SERVED for request in requests) / max(1, len(requests))


def measure_everybody(scenario, queue) -> tuple[float, float]:
    return _loss_and_p95(scenario.run(queue))


def _loss_and_p95(simulation) -> tuple[float, float]:
    requests = [request for request in simulation.requests if request.sent.path != "/poll" and not request.sent.fails]
    return _lost(requests), Summary.of(requests).p95_s


def judge_harm(scenario, queue) -> Verdict:
    """Against no queue, at most 1 % more requests are lost, and the p95 is at most 1.5 times as long plus 0.1 s."""
    return _harm_in(scenario, scenario.run(queue))


def _harm_in(scenario, simulation) -> Verdict:
    (lost, p95_s) = _loss_and_p95(simulation)
    (bare_lost, bare_p95_s) = measure_everybody(scenario, None)
    is_right = lost <= bare_lost + 1.0 and (p95_s <= 1.5 * bare_p95_s + 0.1 or bare_lost > 4.0)
    text = f"lost {lost:.1f} % (without the queue {bare_lost:.1f}), p95 {p95_s:.2f} s ({bare_p95_s:.2f})"
    return Verdict(is_right, lost - bare_lost, text)


def measure_small(scenario, queue) -> tuple[float, float, float]:
    simulation = scenario.run(queue)
    small = simulation.select(path="/small", since_s=scenario.judged_from_s)
    return _lost(small), Summary.of(small).median_s, simulation.useful_s(scenario.judged_from_s, scenario.seconds)


def judge_protection(scenario, queue) -> Verdict:
    """Against the ideal limit, small customers lose at most 2 % more and take at most twice as long; work is 0.8."""
    lost, median_s, work_s = measure_small(scenario, queue)
    best_lost, best_median_s, best_work_s = measure_small(scenario, scenario.ideal_limit)
    is_right = lost <= best_lost + 2.0 and median_s <= 2.0 * best_median_s and work_s >= 0.8 * best_work_s
    text = f"lost {lost:.0f} % (right number {best_lost:.0f}), median {median_s:.2f} s ({best_median_s:.2f})"
    return Verdict(is_right, lost - best_lost, f"{text}, work {work_s / max(best_work_s, 1e-9):.2f}")


def measure_tail(scenario, queue) -> tuple[float, float]:
    simulation = scenario.run(queue)
    small = simulation.select(path="/small", since_s=scenario.judged_from_s)
    return Summary.of(small).p95_s, simulation.useful_s(scenario.judged_from_s, scenario.seconds)


def judge_tail(scenario, queue) -> Verdict:
    """Against the ideal limit, the p95 of small customers is at most twice as long, and the work is 0.8."""
    p95_s, work_s = measure_tail(scenario, queue)
    best_p95_s, best_work_s = measure_tail(scenario, scenario.ideal_limit)
    work = work_s / best_work_s
    text = f"p95 {p95_s:.2f} s (right number {best_p95_s:.2f}), work {work:.2f}"
    return Verdict(p95_s <= 2.0 * best_p95_s and work >= 0.8, 0.0, text)


def judge_errors(scenario, queue) -> Verdict:
    """Against the ideal limit, small customers lose at most 10 % more, and the work is 0.7."""
    lost, _, work_s = measure_small(scenario, queue)
    best_lost, _, best_work_s = measure_small(scenario, scenario.ideal_limit)
    work = work_s / max(best_work_s, 1e-9)
    text = f"lost {lost:.0f} % (right number {best_lost:.0f}), work {work:.2f}"
    return Verdict(lost <= best_lost + 10.0 and work >= 0.7, lost - best_lost, text)


def judge_first_bytes(scenario, queue) -> Verdict:
    """Small customers wait for a place at most a third of a stream's length (median), and half the work is done."""
    simulation = scenario.run(queue)
    small = simulation.select(since_s=scenario.judged_from_s)
    small = [request for request in small if not request.sent.customer.startswith("flood")]
    wait_s = median(simulation.placed_s.get(request, inf) - request.sent.at_s for request in small)
    period = (scenario.judged_from_s, scenario.seconds)
    work = simulation.useful_s(*period) / simulation.possible_s(*period)

    is_right = _lost(small) <= 2.0 and wait_s <= scenario.work_s / 3 and work >= 0.5
    return Verdict(is_right, _lost(small), f"lost {_lost(small):.0f} %, waited {wait_s:.2f} s, work {work:.2f}")


def judge_containment(scenario, queue) -> Verdict:
    """Against no flood, small customers lose at most 2 % more and take at most twice as long; half the work is done."""
    simulation = scenario.run(queue)
    calm = replace(scenario, traffic=scenario.calm_traffic).run(None)
    small, calm_small = (one.select(path="/small", since_s=scenario.judged_from_s) for one in (simulation, calm))
    extra_loss = _lost(small) - _lost(calm_small)
    median_s, calm_median_s = (Summary.of(requests).median_s for requests in (small, calm_small))
    period = (scenario.judged_from_s, scenario.seconds)
    work = simulation.useful_s(*period) / simulation.possible_s(*period)

    is_right = extra_loss <= 2.0 and median_s <= 2.0 * calm_median_s and work >= 0.5
    text = f"lost {extra_loss:.0f} % more, median {median_s:.2f} s ({calm_median_s:.2f}), work {work:.2f}"
    # A service that loses half of its requests without the flood gives nothing to compare with.
    return Verdict(is_right if calm_median_s < inf else None, extra_loss, text)


def judge_listener(scenario, queue) -> Verdict:
    """As ``judge_harm``, and the customer with the long waits loses at most 1 % of them."""
    simulation = scenario.run(queue)
    verdict = _harm_in(scenario, simulation)
    rejected = Summary.of(waits := simulation.select(customer="listener")).rejected
    is_right = verdict.is_right and sum(rejected.values()) <= len(waits) / 100
    return Verdict(is_right, verdict.extra_loss, f"{verdict.text}, {dict(rejected)} of {len(waits)} waits rejected")


def judge_goodput(scenario, queue) -> Verdict:
    """At least 0.7 of the capacity goes into responses that come in time."""
    simulation = scenario.run(queue)
    period = (scenario.judged_from_s, scenario.seconds)
    useful = simulation.useful_s(*period) / simulation.possible_s(*period)
    return Verdict(useful >= 0.7, 0.0, f"useful work {useful:.2f}")


def judge_large_customer(scenario, queue) -> Verdict:
    """The large customer gets 0.95 of the responses that it gets without the queue, and no rejection."""
    ours, bare = (Summary.of(scenario.run(options).select(customer="large")) for options in (queue, None))
    kept = ours.served / bare.served
    return Verdict(kept >= 0.95 and not ours.rejected, 0.0, f"work {kept:.2f}, {sum(ours.rejected.values())} rejected")
