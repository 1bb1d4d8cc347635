"""Random services without any bottleneck, whose workers start in full traffic. There, each rejection is a fault.

The traffic has the shape of a model API's. Requests take 0.1 to 30 s, and each customer has a length of its own. The
customer ``large`` always has half to three quarters of the work. Some routes have a cache, and the customers' rates
drift.
"""

from dataclasses import replace
from itertools import accumulate
from math import ceil, inf
from random import Random
from statistics import fmean

from testsupport.simulation.random_services import Scenario, log_uniform
from testsupport.simulation.traffic import (
    Arrivals,
    ClosedLoop,
    Outcome,
    Service,
    constant,
    either,
    lognormal,
    uniform,
)
from testsupport.simulation.verdicts import Verdict

_SHORTEST_S = 0.1
_LONGEST_S = 30.0
_SECONDS = 180.0
_MAX_PER_S = 60.0  # of the large customer, and of all others together


def draw_ample_service(seed) -> Scenario:
    random = Random(f"ample {seed}")
    typical_s = log_uniform(random, 0.2, 10.0)
    spread = random.choice([0.5, 1.0, 1.5])  # of the customers' lengths, as the deviation of their logarithm
    hits_by_path = {path: random.choice([0.0, 0.0, 0.3, 0.7]) for path in ["/a", "/b", "/c"][: random.randint(1, 3)]}
    drift = random.choice([1.0, 1.15, 1.3])

    def draw_habit():
        """Return a customer's route, and how long its requests take."""
        path = random.choice(list(hits_by_path))
        miss_s = lognormal(_within_bounds(typical_s * random.lognormvariate(0.0, spread)), random.uniform(0.1, 1.0))
        seconds = either(miss_s, uniform(_SHORTEST_S, 2 * _SHORTEST_S), chance=hits_by_path[path])
        return path, lambda random: _within_bounds(seconds(random))

    habits = {f"customer {number}": draw_habit() for number in range(random.choice([3, 8, 20, 50]))}
    skew = random.choice([0.0, 0.7, 1.3])
    weights = {name: 1 / (rank + 1) ** skew for rank, name in enumerate(habits)}
    habits["large"] = draw_habit()
    part = random.uniform(0.5, 0.75)
    weights["large"] = sum(weights.values()) * part / (1.0 - part)

    means_s = {name: fmean(seconds(random) for _ in range(200)) for name, (_, seconds) in habits.items()}
    rates = {name: weights[name] / means_s[name] for name in habits}
    fastest = max(rates["large"], sum(rates.values()) - rates["large"])
    scale = min(log_uniform(random, 8.0, 160.0) / weights["large"], _MAX_PER_S / fastest)
    has_connections = random.random() < 0.25

    traffic = []
    for name, (path, seconds) in habits.items():
        same = {"path": path, "work_s": seconds}
        if name == "large" and has_connections:
            traffic += _connections(random, ceil(scale * weights[name]), means_s[name], same)
        else:
            traffic += _drifting_arrivals(random, name, scale * rates[name], drift, same)

    manner = "connections" if has_connections else "requests"
    large = f"{scale * weights['large']:.0f} {manner} of {means_s['large']:.1f} s"
    return Scenario(
        seed=seed,
        condition="steady",
        service=Service(),
        work_s=typical_s,
        routes={},
        slowest_s=_LONGEST_S,
        away_s=constant(0.0),
        load=0.0,
        timeout_s=inf,
        customers=list(habits),
        processes=random.randint(1, 4),
        threads=None,
        seconds=_SECONDS,
        notes=[large, f"{len(habits)} customers", f"hits {list(hits_by_path.values())}", f"drift {drift}"],
        traffic=traffic,
    )


def _within_bounds(seconds):
    return min(max(_SHORTEST_S, seconds), _LONGEST_S)


def _connections(random, number, mean_s, same):
    """Each connection comes to the new workers when its request to the old ones has ended."""
    same = {**same, "customer": "large", "number": 1, "rejected_s": 1.0, "until_s": _SECONDS}
    return [ClosedLoop(since_s=random.uniform(0.0, mean_s), **same) for _ in range(number)]


def _drifting_arrivals(random, name, per_s, drift, same):
    """Every 5 to 30 s, the rate changes to one within a factor of ``drift``."""
    periods = []
    since_s = 0.0
    while since_s < _SECONDS:
        until_s = min(_SECONDS, since_s + random.uniform(5.0, 30.0))
        factor = log_uniform(random, 1 / drift, drift)
        periods.append(Arrivals(customers=[name], per_s=factor * per_s, since_s=since_s, until_s=until_s, **same))
        since_s = until_s
    return periods


def judge_ample_service(scenario, queue) -> Verdict:
    """No request fails, nobody is named, each customer keeps 0.95 of its responses, and 1 % wait over a second."""
    return _judge(scenario, queue, scenario.run(None))


def judge_ample_limit(scenario, queue) -> Verdict:
    """The same under a fixed limit of twice the most that a worker ever runs without the queue."""
    bare = scenario.run(None)
    limit = 2 * max(_peak_of(process, bare.requests) for process in {request.process for request in bare.requests})
    return _judge(replace(scenario, notes=[*scenario.notes, f"limit {limit}"]), queue | {"max_concurrent": limit}, bare)


def _peak_of(process, requests) -> int:
    own = [request for request in requests if request.process is process]
    changes = sorted([*((one.began_s, 1) for one in own), *((one.ended_s, -1) for one in own)])
    return max(accumulate(change for _, change in changes))


def _judge(scenario, queue, bare) -> Verdict:
    ours = scenario.run(queue)
    failed = sum(request.outcome is not Outcome.SERVED for request in ours.requests)
    waits_s = [request.began_s - request.sent.at_s for request in ours.requests if request.began_s is not None]
    waited = 100 * sum(wait_s > 1.0 for wait_s in waits_s) / len(ours.requests)
    # Requests that arrive by themselves are the same in both runs. A connection sends fewer if it has to wait.
    kept = min(_served(ours, name) / _served(bare, name) for name in scenario.customers if _served(bare, name))

    is_right = not failed and not ours.accusations and kept >= 0.95 and waited <= 1.0
    text = f"{failed} failed, {len(ours.accusations)} named, kept {kept:.2f}, {waited:.1f} % waited over 1 s"
    return Verdict(is_right, 100 * failed / len(ours.requests), text)


def _served(simulation, customer) -> int:
    return sum(request.outcome is Outcome.SERVED for request in simulation.select(customer=customer))
