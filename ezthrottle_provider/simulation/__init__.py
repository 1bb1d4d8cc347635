"""A service, its clients and the queue in virtual time: minutes of traffic take a second or two.

The whole ``Provider`` runs, with its config, its gate and its timers; only the clock, the server and the work of the
app are simulated. The same traffic can be run without the queue, to compare::

    traffic = [
        Connections(customer="flood", number=200, work_s=lognormal(0.05)),
        Arrivals(customers=["quiet"], per_s=5.0, work_s=lognormal(0.05)),
    ]
    for queue in (None, {}, {"max_concurrent": 8}):  # without the queue, with nothing set, with a number
        simulation = Simulation(Service(capacity=8, in_line=True), traffic, queue=queue)
        simulation.run(60.0)
        print(Summary.of(simulation.select(customer="quiet")).p95_s)

The same seed gives the same run. Read ``traffic`` (what clients send), ``service`` (what the app works with),
``process`` (the way of a request through server and queue), ``simulation`` and ``visits`` (what came of it); ``loop``
is the clock of it all.
"""

from __future__ import annotations

from .draws import Draw, constant, either, exponential, lognormal, uniform
from .service import Service
from .simulation import Simulation
from .traffic import Arrivals, ClosedLoop, SentRequest, Traffic
from .visits import End, Summary, Visit

__all__ = [
    "Arrivals",
    "ClosedLoop",
    "Draw",
    "End",
    "SentRequest",
    "Service",
    "Simulation",
    "Summary",
    "Traffic",
    "Visit",
    "constant",
    "either",
    "exponential",
    "lognormal",
    "uniform",
]
