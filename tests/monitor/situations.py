"""Thirty situations in virtual time, twenty incidents and ten quiet ones, and the top status message in each.

python -m tests.monitor.situations [MINUTES] [SEED]
"""

import logging
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise

from testsupport.dashboard.simulation import MonitorSimulation

NAMES = ("anna", "ben", "cleo", "dora", "emil", "fritz")
CHECKPOINTS_S = (5, 15, 60)


@dataclass(frozen=True)
class Situation:
    """``true_kinds`` are the kinds of findings that are true of it; ``names`` is the cause, if that can be known."""

    begin: Callable[[MonitorSimulation], object]
    true_kinds: str = "calm"
    names: str = ""
    options: dict = field(default_factory=dict)
    baseline: Callable[[MonitorSimulation], object] = lambda simulation: normal_traffic(simulation)

    @property
    def is_quiet(self):
        return self.true_kinds == "calm"


def normal_traffic(simulation, pause_s=0.4):
    for name in NAMES:
        simulation.client(name, pause_s=pause_s, route="/orders")
        simulation.client(name, pause_s=2 * pause_s, route="/reports")


def with_latency(service):
    return lambda simulation: setattr(simulation, "service", lambda route, running: service(simulation, route, running))


def with_status(status):
    return lambda simulation: setattr(simulation, "status", lambda route, customer: status(simulation, route, customer))


def with_clients(*names, **options):
    return lambda simulation: [
        simulation.client(name, **{"pause_s": 0.0, "route": "/orders", **options}) for name in names
    ]


def many(prefix, number):
    return [f"{prefix}{index}" for index in range(number)]


def both(*steps):
    return lambda simulation: [step(simulation) for step in steps]


def leak(simulation):
    hung = []

    def service(route, running):
        if route == "/reports" and len(hung) < 5:
            hung.append(route)
            return 1e6
        return 0.05

    simulation.service = service


def nothing(simulation):
    pass


DATABASE = with_latency(lambda simulation, route, running: 0.05 * max(1.0, running / 8))
UNEVEN = with_latency(lambda simulation, route, running: simulation.random.lognormvariate(-3.2, 0.9))
AUTOMATIC = {"slots": None}

SITUATIONS = {
    "a flood": Situation(with_clients("scraper", connections=60), "flood", "scraper"),
    "two floods": Situation(with_clients("importer", "scraper", connections=60), "flood", "importer and scraper"),
    "a flood that slows the database": Situation(
        with_clients("scraper", connections=60), "flood", "scraper", {"slots": 32}, both(normal_traffic, DATABASE)
    ),
    "a flood, and no fixed limit": Situation(
        with_clients("scraper", connections=60), "flood busy", "scraper", AUTOMATIC, both(normal_traffic, DATABASE)
    ),
    "a flood of 200 addresses": Situation(with_clients(*many("ip:10.0.0.", 200)), "flood", "anonymous callers"),
    "a flood that is rejected": Situation(
        with_clients("scraper", connections=80), "flood", "scraper", {"max_queue": 20}
    ),
    "a customer at its own limit": Situation(with_clients("batch", connections=20, rps=5.0), "own-limit", "batch"),
    "a slow database": Situation(with_latency(lambda *_: 0.3), "slow", "as long as before"),
    "a slow database, and few slots": Situation(
        with_latency(lambda *_: 0.5), "slow", "as long as before", {"slots": 3}
    ),
    "one slow route": Situation(
        with_latency(lambda _, route, __: 0.6 if route == "/reports" else 0.05), "slow-route", "/reports"
    ),
    "everything hangs": Situation(with_latency(lambda *_: 1e6), "stuck", "stalled"),
    "slots leak": Situation(leak, "stuck slow-route", "/reports"),
    "every response is a 500": Situation(with_status(lambda *_: 500), "errors", "5xx"),
    "one route fails": Situation(
        with_status(lambda _, route, __: 503 if route == "/reports" else 200), "errors", "/reports"
    ),
    "every key is rejected": Situation(with_status(lambda *_: 401), "401", "401"),
    "a quota is used up": Situation(
        lambda simulation: simulation.provider.update(tiers={"default": {"quota": "2/day"}}), "quota", "quota"
    ),
    "a rush of 300 customers": Situation(with_clients(*many("customer-", 300), pause_s=0.05), "too-few-slots waits"),
    "more requests, and slower ones": Situation(
        with_clients(*many("customer-", 20), connections=3, pause_s=0.05),
        "slow",
        "",
        {"slots": 100},
        both(normal_traffic, DATABASE),
    ),
    "a rush that is rejected": Situation(
        with_clients(*many("customer-", 300), pause_s=0.05), "too-few-slots refused waits", "", {"max_wait": 1.0}
    ),
    "no requests arrive": Situation(lambda simulation: [simulation.leave(name) for name in NAMES], "unknown"),
    "an ordinary day": Situation(nothing),
    "no fixed limit": Situation(nothing, options=AUTOMATIC),
    "few requests": Situation(nothing, baseline=lambda simulation: normal_traffic(simulation, pause_s=20.0)),
    "busy, and it keeps up": Situation(nothing, baseline=with_clients(*NAMES, connections=2, pause_s=0.06)),
    "very uneven times": Situation(nothing, baseline=both(normal_traffic, UNEVEN)),
    "one error in a hundred": Situation(
        with_status(lambda simulation, *_: 500 if simulation.random.random() < 0.01 else 200)
    ),
    "bots get a 401": Situation(
        both(
            with_clients(*many("ip:10.0.0.", 10), pause_s=0.5),
            with_status(lambda _, __, name: 401 if name[:3] == "ip:" else 200),
        )
    ),
    "twice as many requests": Situation(normal_traffic),
    "chats of 5 to 40 s": Situation(
        nothing,
        options=AUTOMATIC,
        baseline=both(normal_traffic, with_latency(lambda simulation, *_: simulation.random.uniform(5.0, 40.0))),
    ),
    "a new route of two seconds": Situation(
        both(
            with_clients("anna", route="/export", pause_s=5.0),
            with_latency(lambda _, route, __: 2.0 if route == "/export" else 0.05),
        )
    ),
}


@dataclass(frozen=True)
class Outcome:
    """The first finding after each second."""

    situation: Situation
    reported: list

    @property
    def wrong(self):
        """The false messages at the checkpoints and after them. "Not known" is allowed at the first checkpoint."""
        later = [self.reported[checkpoint - 1] for checkpoint in CHECKPOINTS_S] + self.reported[CHECKPOINTS_S[-1] :]
        true_kinds = self.situation.true_kinds.split()
        return {
            one.text
            for index, one in enumerate(later)
            if one.kind not in true_kinds and (index or one.kind != "unknown")
        }

    @property
    def is_named(self):
        return all(self.situation.names in one.text for one in self.reported[CHECKPOINTS_S[-1] - 1 :])

    @property
    def changes(self):
        """The most changes of the message within a minute, after the first minute."""
        at = [second for second, (one, other) in enumerate(pairwise(self.reported)) if one.text != other.text]
        return max((sum(first <= second < first + 60 for second in at) for first in at if first >= 60), default=0)


def simulate(situation, minutes, seed=1):
    simulation = MonitorSimulation(seed=seed, **situation.options)
    situation.baseline(simulation)
    simulation.run(120.0)
    situation.begin(simulation)
    reported = []
    for _ in range(round(60 * minutes)):
        simulation.run(1.0)
        reported.append(simulation.findings[0])
    return Outcome(situation, reported)


def main():
    logging.disable()
    minutes = float(sys.argv[1]) if len(sys.argv) > 1 else 30.0
    seed = float(sys.argv[2]) if len(sys.argv) > 2 else 1.0
    for name, situation in SITUATIONS.items():
        outcome = simulate(situation, minutes, int(seed))
        print(f"{name}: {outcome.changes} changes a minute at most{'' if outcome.is_named else ', NOT NAMED'}")
        for text, checkpoint in {
            outcome.reported[checkpoint - 1].text: checkpoint for checkpoint in reversed(CHECKPOINTS_S)
        }.items():
            print(f"    {checkpoint:2} s  {text}")
        for text in {re.sub(r"[\d.]+", "N", text) for text in outcome.wrong}:
            print(f"    WRONG {text}", flush=True)


if __name__ == "__main__":
    main()
