"""Simulated services with known parameters, their access logs, and their true latencies with fair queues."""

import time
from dataclasses import dataclass
from math import exp, inf, log
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from ezthrottle_provider.replay.log_reader import ReadOptions, read_logs
from ezthrottle_provider.replay.prediction import queue_options
from ezthrottle_provider.replay.report import Deployment, build_report
from ezthrottle_provider.replay.worst_period import quantile
from testsupport.simulation.traffic import ClosedLoop, Outcome, SentRequest, Service, Simulation, lognormal

EPOCH_S = 1_800_000_000.0
MEAN_S = {"even": 0.05, "wild": 0.052, "mixed": 0.059}


@dataclass(frozen=True)
class Scenario:
    """``flood`` is a multiple of the capacity, from ``start`` to ``stop``; the quiet customers use 0.3 of it.

    ``is_predictable`` is whether its log can say what fair queues would have done.
    """

    is_predictable: bool = True
    capacity: int = 8
    is_fifo: bool = True
    contention: float = 0.0
    sizes: str = "even"
    away_s: float = 0.0
    flood: float = 2.0
    floods: int = 1
    heavier: float = 1.0
    connections: int = 0  # of a flood that sends its next request after each response
    batch: int = 1
    quiet: int = 6
    timeout_s: float = inf
    timeout_share: float = 1.0  # the share of the requests that have this timeout
    retries: int = 0
    start: float = 40.0
    stop: float = 60.0
    seconds: float = 110.0
    servers: int = 1
    skew_s: float = 0.0  # of the second one's clock
    change: tuple[float, dict] | None = None
    slow_clients: float = 0.0
    has_unaffected_routes: bool = False
    anonymous: bool = False  # the flood
    logged: str = "$request_time $msec"


UPSTREAM = "$request_time $msec $upstream_response_time"
SCENARIOS = {
    "a line for 8": Scenario(),
    "a line for 40": Scenario(capacity=40, stop=50.0, seconds=80.0),
    "8 cores": Scenario(is_fifo=False),
    "40 cores": Scenario(capacity=40, is_fifo=False, stop=50.0, seconds=80.0),
    "a line, 10 and 500 ms": Scenario(sizes="mixed"),
    "cores, 10 and 500 ms": Scenario(sizes="mixed", is_fifo=False),
    "a heavy tail": Scenario(sizes="wild"),
    "a line for 2": Scenario(capacity=2),
    "one core": Scenario(capacity=1, is_fifo=False),
    "a pool behind 100 ms": Scenario(away_s=0.1),
    "a pool behind 100 ms, 10 and 500 ms": Scenario(away_s=0.1, sizes="mixed"),
    "barely too much": Scenario(flood=0.8),
    "five times too much": Scenario(flood=5.0, stop=50.0, seconds=130.0),
    "three floods, 30 others": Scenario(floods=3, quiet=30),
    "a flood of heavier requests": Scenario(heavier=5.0),
    "bursts of 100": Scenario(batch=100, flood=0.6),
    "no quiet time": Scenario(is_predictable=False, start=0.0, stop=110.0, flood=0.9),
    "nobody waited": Scenario(flood=0.2),
    "100 connections": Scenario(connections=100),
    "100 connections, on cores": Scenario(connections=100, is_fifo=False),
    "clients give up after 3 s": Scenario(is_predictable=False, timeout_s=3.0),
    "they give up, and try twice more": Scenario(is_predictable=False, timeout_s=3.0, retries=2),
    "a log in whole seconds": Scenario(logged="$request_time"),
    "4 servers, not named": Scenario(is_predictable=False, servers=4),
    "4 servers, one clock 2 s late": Scenario(is_predictable=False, servers=4, skew_s=2.0),
    "8 places become 5": Scenario(is_predictable=False, change=(50.0, {"capacity": 5})),
    "slow clients, with the time of the service": Scenario(slow_clients=0.1, logged=UPSTREAM),
    "slow clients, without it": Scenario(is_predictable=False, slow_clients=0.1),
    "half the speed, in a flood": Scenario(is_predictable=False, change=(50.0, {"speed": 0.5}), seconds=200.0),
    "a fifth of the speed, and no flood": Scenario(is_predictable=False, flood=0.0, change=(60.0, {"speed": 0.2})),
    "2 cores, a heavy tail": Scenario(capacity=2, is_fifo=False, sizes="wild"),
    "cores that choke": Scenario(is_predictable=False, is_fifo=False, contention=0.01, connections=100),
    "a few give up, and try again": Scenario(timeout_s=3.0, timeout_share=0.03, retries=2),
    "4 servers, named, one clock late": Scenario(servers=4, skew_s=2.0, logged=UPSTREAM + " $upstream_addr"),
    "streams and static files beside": Scenario(has_unaffected_routes=True),
    "a flood without a name": Scenario(anonymous=True),
}


class RetryingSimulation(Simulation):
    """Clients that have given up send their request again, up to ``retries`` times."""

    retries = 0

    def _send(self, sent, on_end=None, retried=0):
        super()._send(sent, on_end)
        if retried < self.retries and sent.timeout_s < inf:
            self._loop.at(sent.at_s + sent.timeout_s, self._retry, self.requests[-1], retried)

    def _retry(self, simulated, retried):
        if simulated.outcome not in (Outcome.SERVED, Outcome.REJECTED):
            self._send(simulated.sent._replace(at_s=self._loop.now), None, retried + 1)


def requests_of(scenario, random):
    requests = []

    def size():
        if scenario.sizes == "mixed":
            return (
                ("/page", random.expovariate(100.0)) if random.random() < 0.9 else ("/report", random.expovariate(2.0))
            )
        return "/page", lognormal(MEAN_S[scenario.sizes], 0.5 if scenario.sizes == "even" else 1.3)(random)

    def send(customer, load, since, until, heavier=1.0, batch=1):
        at = since
        per_s = load * scenario.capacity / MEAN_S[scenario.sizes] / heavier / batch
        while per_s and (at := at + random.expovariate(per_s)) < until:
            for _ in range(batch):
                path, work_s = size()
                timeout_s = scenario.timeout_s if random.random() < scenario.timeout_share else inf
                requests.append(SentRequest(at, customer, work_s * heavier, scenario.away_s, path, timeout_s=timeout_s))

    for number in range(scenario.quiet):  # from rare to busy ones
        send(f"shop-{number}", 0.3 * 2 * (number + 1) / (scenario.quiet * (scenario.quiet + 1)), 0.0, scenario.seconds)
    for number in range(0 if scenario.connections else scenario.floods):
        name = "203.0.113.7" if scenario.anonymous else f"flood-{number}"
        send(name, scenario.flood / scenario.floods, scenario.start, scenario.stop, scenario.heavier, scenario.batch)
    return sorted(requests)


def run(scenario, seed, queue=None):
    """Return each request with its server, and the seconds that a slow client adds."""
    random = Random(seed)
    parts = [[] for _ in range(scenario.servers)]
    for request in requests_of(scenario, random):
        random.choice(parts).append(request)
    service = {
        "capacity": scenario.capacity // scenario.servers,
        "is_fifo": scenario.is_fifo,
        "contention": scenario.contention,
    }
    changes = {scenario.change[0]: Service(**service | scenario.change[1])} if scenario.change else {}
    looping = ClosedLoop(
        customer="flood-0",
        number=scenario.connections,
        work_s=lognormal(0.05),
        path="/page",
        since_s=scenario.start,
        until_s=scenario.stop,
        rejected_s=1.0,
    )
    found = []
    for server, part in enumerate(parts):
        simulation = RetryingSimulation(Service(**service), [part, looping], queue=queue, changes=changes, seed=seed)
        simulation.retries = scenario.retries
        simulation.run(scenario.seconds + 600.0)
        for provider in simulation.providers:
            provider.close()
        for simulated in simulation.requests:
            line = Random(simulated.sent.at_s + simulated.sent.work_s) if scenario.slow_clients else random
            is_slow = line.random() < scenario.slow_clients
            found.append((simulated, server, line.uniform(0.2, 2.0) if is_slow else 0.0))
    return found


def format_of(scenario):
    return '$remote_addr - $remote_user [$time_local] "$request" $status 512 "-" "-" ' + scenario.logged


def log_of(scenario, seed):
    """Return the lines that nginx would write."""
    ends = []
    for simulated, server, slow_s in run(scenario, seed):
        request = simulated.sent
        inside_s = min(simulated.ended_s - request.at_s, request.timeout_s)
        ended = request.at_s + inside_s + slow_s + (scenario.skew_s if server == 1 else 0.0)
        status = 200 if simulated.outcome is Outcome.SERVED else 499
        ends.append((ended, request.customer, request.path, status, inside_s + slow_s, inside_s, server))
    random = Random(seed)
    for number in range(6000 if scenario.has_unaffected_routes else 0):
        path, seconds = ("/events", random.uniform(10.0, 90.0)) if number < 200 else ("/logo.png", 0.001)
        ends.append((random.uniform(0.0, scenario.seconds) + seconds, "shop-1", path, 200, seconds, seconds, 0))
    for ended, customer, path, status, seconds, inside_s, server in sorted(ends):
        values = {
            "$remote_addr": customer if customer[0].isdigit() else "10.0.0.1",
            "$remote_user": "-" if customer[0].isdigit() else customer,
            "$time_local": time.strftime("%d/%b/%Y:%H:%M:%S +0000", time.gmtime(EPOCH_S + ended)),
            "$request_time": f"{seconds:.3f}",
            "$request": f"GET {path}?id=7 HTTP/1.1",
            "$status": str(status),
            "$msec": f"{EPOCH_S + ended:.3f}",
            "$upstream_response_time": f"{inside_s:.3f}",
            "$upstream_addr": f"10.0.1.{server}:8000",
        }
        line = format_of(scenario)
        for name, value in values.items():
            line = line.replace(name, value)
        yield line + "\n"


def replayed(scenario, seed):
    """Return the report on the log of a scenario, and by how much it misses the others' true p95, if it names one."""
    with TemporaryDirectory() as folder:
        path = Path(folder, "access.log")
        path.write_text("".join(log_of(scenario, seed)))
        report = build_report(read_logs([path], ReadOptions(format=format_of(scenario))), Deployment())
        if report.verdict != "predicted":
            return report, None
        true_s = [
            simulated.ended_s - simulated.sent.at_s + slow_s
            for simulated, server, slow_s in run(
                scenario, seed, {"max_concurrent": report.max_concurrent, **queue_options(folder)}
            )
            if simulated.outcome is Outcome.SERVED
            and simulated.sent.customer not in report.culprits
            and report.since <= EPOCH_S + simulated.sent.at_s + (scenario.skew_s if server == 1 else 0.0) < report.until
        ]
    return report, exp(abs(log(report.others.fair.p95_s / quantile(true_s, 0.95)))) - 1.0
