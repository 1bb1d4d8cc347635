"""Plays seeded scripts of concurrent requests, and prints what clients and operators see: the *trace*.

    python -m tests.released.trace_script flask --seeds 0 1 --scenario "few slots"

It uses only the public names of 0.4.0, so that ``test_differential.py`` can run it on two versions. Each step of a
script lets a request arrive, lets one handler go on to its next pause, moves the clock, or acts as an operator.
"""

from __future__ import annotations

import argparse
import gc
import logging
import random
import re
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from tempfile import TemporaryDirectory
from typing import Final
from unittest.mock import patch

from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.instrumentation import LimiterFailed
from tests.released.trace_apps import APPS
from tests.released.trace_scenarios import CUSTOMERS, SCENARIOS, Scenario, plan_request
from tests.released.trace_servers import AsgiServer, Visit

_MINUTE_S: Final = 60
_DAY_S: Final = 86_400
# The second midnight also ends a month.
_START: Final = datetime(2031, 1, 30, 23, 50, tzinfo=UTC).timestamp()
# All times are multiples of this, so that no sum is rounded.
_STEP_S: Final = 1 / 64
_MAX_OPEN: Final = 5
_MAX_STEPS_TO_END: Final = 5000
# The shares of the steps.
_JUMPS: Final = 0.015
_OPERATIONS: Final = 0.015
_ARRIVALS: Final = 0.35


class Clock:
    """The time of a script."""

    def __init__(self) -> None:
        self.now = 1000.0
        self._unix_offset = _START - self.now

    def monotonic(self) -> float:
        return self.now

    def unix(self) -> float:
        return self._unix_offset + self.now


class Script:
    """Plays one scenario on one app. Its choices depend on the seed, and on what has happened so far."""

    def __init__(self, app: str, scenario: Scenario, seed: str, clock: Clock, state_dir: str) -> None:
        self._scenario = scenario
        self._random = random.Random(seed)
        self._clock = clock
        self._oddness = self._random.choice((0.02, 0.1, 0.3))
        self._arrived = 0
        self._open: list[Visit] = []
        self._addresses: set[str] = set()

        self._app = app
        server_class, make_app = APPS[app]
        options = {**scenario.config, "clock": clock.monotonic, "state_dir": state_dir, "secret": "s" * 32}
        # Unlike 0.4.0, a version with ``reserve`` keeps some of few slots from long requests.
        if "max_concurrent" in options and hasattr(InboundConfig(), "reserve"):
            options["reserve"] = False
        application, self._provider = make_app(scenario, options)
        self._provider.hooks.add(_print_failure)
        self._server = server_class(application, clock.monotonic)

    def play(self, requests: int) -> None:
        # Frozen objects cost the collections in ``_settle`` no time.
        gc.freeze()
        with self._server.running():
            while self._arrived < requests:
                self._step(self._choose_action())
            for _ in range(_MAX_STEPS_TO_END):
                if not self._open:
                    break
                self._step(self._resume)

            assert not self._open, f"request #{self._open[0].number} never ends"
            self._print_usage()
            print(f"{sum(pool.in_flight for pool in self._provider.snapshot().pools)} slots are held")
            self._provider.close()

    def _step(self, action: Callable[[], None]) -> None:
        # The Retry-After of a pause has jitter.
        random.seed(self._random.random())
        self._advance(_STEP_S)
        action()
        self._settle()

    def _choose_action(self) -> Callable[[], None]:
        draw = self._random.random()
        if draw < _JUMPS:
            return self._jump
        if draw < _JUMPS + _OPERATIONS:
            return self._random.choice((self._print_usage, self._credit, self._pause, self._change_quota))
        if draw < _JUMPS + _OPERATIONS + _ARRIVALS and len(self._open) < _MAX_OPEN:
            return self._arrive
        return self._resume

    def _settle(self) -> None:
        self._server.run_until_idle()
        # Django leaves a stream that has failed to the garbage collector, which then frees its slot.
        if any(visit.is_over and visit.plan.ending.endswith("stream") for visit in self._open):
            gc.collect()
            self._server.run_until_idle()
        self._open = [visit for visit in self._open if not visit.is_over]

    # -- requests ------------------------------------------------------------------------------------------------

    def _arrive(self) -> None:
        plan = plan_request(self._random, self._scenario, number=self._arrived, oddness=self._oddness)
        # 0.4.0 left this slot to the garbage collector.
        if self._app == "django-asgi" and plan.ending == "abandoned stream":
            plan = replace(plan, ending="stream")
        self._arrived += 1
        self._addresses.add(plan.address)
        visit = Visit(self._arrived, plan, print)
        visit.note(f"arrives beside {len(self._open)}: {plan}")
        self._open.append(visit)
        self._server.start(visit)

        self._settle()
        if not visit.has_begun and not visit.is_over:
            visit.note("waits")

    def _resume(self) -> None:
        paused = [visit for visit in self._open if visit.is_paused]
        if paused:
            self._server.resume(self._random.choice(paused))

    # -- time ----------------------------------------------------------------------------------------------------

    def _jump(self) -> None:
        """Go past the end of a period, or so close to it that the next few steps do."""
        to_midnight_s = _DAY_S - self._clock.unix() % _DAY_S
        short_s = self._random.randrange(20) * _STEP_S
        seconds = self._random.choice((3, 25, _MINUTE_S - 1, _MINUTE_S, max(_STEP_S, to_midnight_s - short_s)))
        print(f"{seconds} s pass")
        if seconds >= _MINUTE_S:
            print(f"a minute ends while {self._running()} run")
        self._advance(seconds)

    def _advance(self, seconds: float) -> None:
        day = self._clock.unix() // _DAY_S
        self._clock.now += seconds
        if self._clock.unix() // _DAY_S != day:
            print(f"a day ends while {self._running()} run")
        self._settle()

    def _running(self) -> int:
        return sum(visit.has_begun for visit in self._open)

    # -- the operator --------------------------------------------------------------------------------------------

    def _print_usage(self) -> None:
        addresses = [f"ip:{address}" for address in sorted(self._addresses)]
        for account in (*CUSTOMERS, *addresses):
            for quota in self._provider.usage(account):
                if account in addresses and not quota.used:
                    continue
                counts = f"{quota.used} of {quota.amount} {quota.unit}, {quota.left} left for {quota.reset_s:.3f} s"
                print(f"{account} has used {counts}")

    def _credit(self) -> None:
        name = self._random.choice(CUSTOMERS)
        amount = self._random.randrange(1, 4)
        # Unlike 0.4.0, ``credit`` refunds nothing to a period without usage, and raises if all are such periods.
        used = [quota.used for quota in self._provider.usage(name) if quota.unit == "requests"]
        if used and min(used) > 0:
            print(f"{name} gets {amount} requests back")
            self._provider.credit(name, amount)

    def _pause(self) -> None:
        """Pause a customer for the next few steps."""
        name = self._random.choice(CUSTOMERS)
        print(f"{name} is paused")
        self._provider.pause(name)
        for action in (self._arrive, self._resume, self._resume, self._arrive, self._resume, self._resume):
            self._step(action)
        print(f"{name} is resumed")
        self._provider.resume(name)

    def _change_quota(self) -> None:
        """Double the default tier's amounts, or restore them."""
        configured = self._scenario.config.get("tiers", {}).get("default", {}).get("quota")
        if configured is None:
            return

        factor = self._random.choice((1, 2))
        quota = re.sub(r"\d+", lambda amount: str(factor * int(amount[0])), configured)
        print(f"the quota is now {quota}")
        self._provider.update(tiers={"default": {"quota": quota}})


def _print_failure(event: object) -> None:
    """The middleware serves a request in spite of its own errors, so the response may not show them."""
    # Ticks are no part of a request, and the versions tick at different moments.
    if isinstance(event, LimiterFailed) and event.where != "tick":
        print(f"the limiter fails in {event.where}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("app", choices=APPS)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--requests", type=int, default=100, help="in each script")
    parser.add_argument("--scenario", choices=SCENARIOS, help="default: all")
    parser.add_argument("--quota", help="replaces the quota of the default tier")
    arguments = parser.parse_args()
    logging.disable()
    gc.disable()

    for name in [arguments.scenario] if arguments.scenario else SCENARIOS:
        scenario = SCENARIOS[name]
        if scenario.needs_loop and APPS[arguments.app][0] is not AsgiServer:
            continue
        if arguments.quota:
            scenario = replace(scenario, config={**scenario.config, "tiers": {"default": {"quota": arguments.quota}}})

        for seed in arguments.seeds:
            print(f'== {arguments.app} --scenario "{name}" --seeds {seed} --requests {arguments.requests}')
            clock = Clock()
            # A provider takes the date from ``time.time``, also if it has a clock of its own.
            with TemporaryDirectory() as state_dir, patch("time.time", clock.unix):
                script = Script(arguments.app, scenario, f"{arguments.app} {name} {seed}", clock, state_dir)
                script.play(arguments.requests)


if __name__ == "__main__":
    main()
