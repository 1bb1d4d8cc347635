"""Overload: goodput, the responses that reach a client which still waits, divided by the capacity.

The API works on 8 requests at once, for 200 ms each. After a period at half its capacity, ten equal customers send more
than it can serve, and their clients time out. Either ``max_concurrent`` is set or nothing is. granian and
``@app.middleware("http")`` hide from the queue that a client has left. The handlers only sleep, so all servers run at
the same time. The control is the same API without the middleware, at the same load.

    python -m loadtests.bench_overload [--quick]
"""

from contextlib import ExitStack
from dataclasses import dataclass
from itertools import chain
from typing import Final, NamedTuple

from loadtests.harness.deployments import Deployment
from loadtests.harness.fleets import Fleet
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from loadtests.harness.servers import Placement, Serve
from loadtests.harness.sources import work
from loadtests.harness.timeout_clients import TimeoutClients
from testsupport.load_generator import Generator

__all__ = ["FULL", "QUICK", "Plan", "measure"]

_SLOTS: Final = 8
_SERVICE_S: Final = 0.2
_CAPACITY_PER_S: Final = _SLOTS / _SERVICE_S
_CUSTOMERS: Final = 10
_SERVERS: Final = {
    "uvicorn": Serve(limiter="fair", slots=_SLOTS),
    "uvicorn, nothing set": Serve(limiter="fair", slots=_SLOTS, workers=_SLOTS, options={"max_concurrent": None}),
    "uvicorn, behind middleware": Serve(limiter="behind", slots=_SLOTS),
    "granian": Deployment(server="granian-starlette", limiter="fair", slots=_SLOTS),
    "gunicorn with threads": Deployment(server="gthread-flask", limiter="fair", slots=_SLOTS),
    "no middleware": Serve(limiter="none", slots=_SLOTS, workers=_SLOTS),
}


class Case(NamedTuple):
    """A server, the offered load as a multiple of its capacity, the lowest goodput, and the clients' timeout."""

    server: str
    load: float
    limit: float
    timeout_s: float = 2.0

    @property
    def control(self) -> Case:
        """The same load without the middleware."""
        return self._replace(server="no middleware", limit=0.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The cases, the seconds at half the capacity, those of overload before the measurement, and those measured."""

    cases: tuple[Case, ...]
    calm_s: float
    warm_up_s: float
    seconds: float


FULL: Final = Plan(
    cases=(
        Case("uvicorn", 3.0, limit=0.9),
        Case("uvicorn, nothing set", 3.0, limit=0.9),
        Case("uvicorn, behind middleware", 1.25, limit=0.8),
        Case("granian", 1.25, limit=0.8),
        Case("gunicorn with threads", 3.0, limit=0.85, timeout_s=1.0),
    ),
    calm_s=30.0,
    warm_up_s=25.0,
    seconds=30.0,
)
QUICK: Final = Plan(cases=(Case("uvicorn", 3.0, limit=0.8, timeout_s=1.0),), calm_s=0.0, warm_up_s=2.0, seconds=4.0)


def measure(plan: Plan) -> Report:
    """Overload the servers of all cases and of their controls at once. Pinned, they would fill their one core."""
    report = Report("Requests a second", "Server", "Load", "Timeout s", "Served in time", "Rejected", "Timed out")
    each = (work(f"free-{number}", seed=1, mean_s=_SERVICE_S, sigma=0.3) for number in range(_CUSTOMERS))
    requests = list(chain(*zip(*each, strict=True)))  # the customers in turn
    with ExitStack() as stack:
        cases = dict.fromkeys([*plan.cases, *(case.control for case in plan.cases)])
        ports = {case: stack.enter_context(Fleet(_SERVERS[case.server], Placement())).port for case in cases}
        generator = stack.enter_context(Generator(0))  # each connection is given its port
        clients_by_case = {
            case: TimeoutClients(
                generator, requests, port=port, per_s=_CAPACITY_PER_S / 2, timeout_s=case.timeout_s, seed=1
            )
            for case, port in ports.items()
        }
        generator.run(plan.calm_s)
        for case, clients in clients_by_case.items():
            clients.per_s = case.load * _CAPACITY_PER_S
        generator.run(plan.warm_up_s)
        for clients in clients_by_case.values():
            clients.reset()
        generator.run(plan.seconds)
    for case, clients in clients_by_case.items():
        rates = (count / plan.seconds for count in (clients.useful, clients.refused, clients.gave_up))
        report.row(case.server, case.load, case.timeout_s, *rates)
    for case in plan.cases:
        goodput, control = (
            clients_by_case[one].useful / plan.seconds / _CAPACITY_PER_S for one in (case, case.control)
        )
        report.at_least(
            f"{case.server}, {case.load:g} times the capacity: goodput", goodput, case.limit, control=control
        )
    return report


if __name__ == "__main__":
    run(measure, FULL, QUICK)
