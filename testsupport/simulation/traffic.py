"""Random traffic for the simulation of the package, and summaries of what came of it."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count, pairwise
from math import ceil, inf, log
from random import Random
from typing import Final, NamedTuple

from ezthrottle_provider.inbound.concurrency.slow_clients import SMALL_BODY, Transfer
from ezthrottle_provider.inbound.middleware.response import Response
from ezthrottle_provider.instrumentation import CapacityFound, Hinted
from ezthrottle_provider.replay import simulation
from ezthrottle_provider.replay.simulation import Outcome, SimulatedRequest, model
from ezthrottle_provider.scheduling.protection.rules import protection_of
from testsupport.moved import Neighbours, StatementTime
from testsupport.pauses import let_notice_pauses
from testsupport.simulation.pools import SimulatedPool

Draw = Callable[[Random], float]

WORKERS_SECRET: Final = "the workers of one server hash keys alike"

_REFUSAL_S: Final = 0.002
_ACCUSING_HINTS: Final = ("W049", "W060", "W062")


class SentRequest(NamedTuple):
    """Has the fields of the package's ``SentRequest``, and those that no access log shows."""

    at_s: float
    customer: str
    work_s: float
    external_s: float = 0.0  # an uncontended wait before the work, such as for another API or a stream's next event
    path: str = "/"
    method: str = "GET"
    timeout_s: float = inf
    cpu: float = 0.0  # the fraction of a core used during the work
    upload_s: float = 0.0  # time to receive the request body, which the app reads first
    download_s: float = 0.0  # time to send the response
    fails: bool = False  # the app answers it with a 500, after its work


@dataclass(frozen=True, slots=True, kw_only=True)
class Service(simulation.Service):
    """A service that may also degrade."""

    contention: float = 0.0  # slowdown of all requests for each one beyond the capacity: 0.02 is 2 %
    speed: float = 1.0  # multiplies the rate of all work: at 0.5, every request takes twice as long
    refuses: bool = False  # a request beyond the capacity fails at once
    first_byte_s: float | None = None  # if set, responses are streams that begin this long after their work


class ServiceModel(model.ServiceModel):
    """Also changes its speed, refuses requests, streams, and loads the CPU of the processes."""

    def __init__(self, loop, service):
        super().__init__(loop, service)
        self.pauses = None  # of the processes
        self.placed_s = {}  # when the work of each stream began

    def begin(self, request):
        if self.service.refuses and len(self._running) >= self.service.capacity:
            self._loop.at(self._loop.now + _REFUSAL_S, request.process.fail, request)
        else:
            super().begin(request)

    def change(self, service):
        self._advance()
        self.service = service
        self._reschedule()

    def _current_rate(self):
        service = self.service
        excess = max(0.0, len(self._running) + len(self._waiting) - service.capacity)
        return service.speed * super()._current_rate() / (1.0 + service.contention * excess)

    def _start(self, request):
        request.process.add_cpu_load(request.sent.cpu)
        super()._start(request)
        if self.service.first_byte_s is not None:
            self.placed_s[request] = self._loop.now
            self._loop.at(self._loop.now + self.service.first_byte_s, request.process.send_first_byte, request)

    def _end(self, generation):
        if generation == self._generation:
            request = self._running[0][2]
            request.process.add_cpu_load(-request.sent.cpu)
        super()._end(generation)


class Process(model.Process):
    """Also has slow uploads and downloads, waits for other APIs, errors, one core, and perhaps a pool."""

    is_monitored = False  # samples change no decision, and take up to half of the time of a run

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.pool = None  # a ``SimulatedPool``, of which each request needs a place for its work
        self.has_statements = False
        self._statements = {}  # of the requests that are at work
        self._cores = 0.0  # current CPU demand of the running requests
        self._cpu_s = self._counted_at = 0.0
        self.accusations = []  # the events in its log that name a customer as a culprit
        if self.provider is not None:
            self.provider.runtime.reporter._log = partial(self._log, self.provider.runtime.reporter._log)
            self.provider.runtime.cpu_s = self._cpu_time
            if not self.is_monitored:
                self.provider.runtime.monitor.on_tick = lambda now: None

    def _log(self, log, event):
        log(event)
        if type(event) is CapacityFound or (type(event) is Hinted and event.id in _ACCUSING_HINTS):
            self.accusations.append(event)

    def _work(self, request):
        admission = request.admission
        if not request.sent.upload_s:
            self._handle(request)
            return
        if admission is not None and admission.ticket is not None:
            admission.upload = Transfer(admission.runtime.transfers, admission.ticket, is_upload=True)
            admission.upload.begin()
        self.loop.at(self.loop.now + request.sent.upload_s, self._read, request)

    def _read(self, request):
        if request.admission is not None and request.admission.upload is not None:
            request.admission.upload.end()
            request.admission.upload.reacquire_slot()  # a slow upload may have given up its slot
        self._handle(request)

    def _handle(self, request):
        if request.sent.external_s:
            self.loop.at(self.loop.now + request.sent.external_s, self._take_place, request)
        else:
            self._take_place(request)

    def _take_place(self, request):
        if self.pool is not None and request.sent.work_s:
            self.pool.take(request, self._execute)
        else:
            self._execute(request)

    def _execute(self, request):
        if self.has_statements and request.sent.work_s:
            time = self._statements[request] = StatementTime()
            self.provider.runtime.app_pools.note_statement(request.admission.ticket, time)
            time.begin(self.provider.runtime.gate.clock())
        super()._work(request)

    def _end_statement(self, request):
        if request in self._statements:
            self._statements.pop(request).end(self.provider.runtime.gate.clock())

    def _response_of(self, request):
        response = Response(request.admission)
        response.bytes_sent = int(request.admission.ticket is not None and request.admission.ticket.first_byte_s < inf)
        return response

    def send_first_byte(self, request):
        if request.admission is not None:
            _respond(request, 200)
            self._response_of(request).begin_send(1)

    def fail(self, request):
        """Answer with a 500. To its client, that is as good as a rejection."""
        self._end_statement(request)
        _respond(request, 500)
        if request.admission is not None:
            request.admission.release()
        request.reason = "error"
        self._leave(request, Outcome.REJECTED)

    def finish(self, request):
        pauses = self._service.pauses
        if pauses is not None and pauses.runs_again_at(self.loop.now) > self.loop.now:
            self.loop.at(self.loop.now, self.finish, request)
            return
        self._end_statement(request)
        if self.pool is not None:
            self.pool.give_back(request)
        if request.sent.fails:
            self.fail(request)
        elif request.sent.download_s:
            if request.admission is not None:
                self._response_of(request).begin_send(SMALL_BODY)  # the smallest size that is tracked as a download
            self.loop.at(self.loop.now + request.sent.download_s, super().finish, request)
        else:
            super().finish(request)

    def add_cpu_load(self, cores):
        """Change the CPU demand by ``cores``, which may be negative."""
        now = self.loop.now
        self._cpu_s += min(1.0, self._cores) * (now - self._counted_at)
        self._counted_at = now
        self._cores += cores

    def _cpu_time(self):
        self.add_cpu_load(0.0)
        return self._cpu_s


def _respond(request, status):
    admission = request.admission
    if admission is not None and admission.ticket is not None:
        admission.on_response(admission.ticket, status)


def constant(value: float) -> Draw:
    """Always the same."""
    return lambda random: value


def uniform(low: float, high: float) -> Draw:
    """Evenly between two values."""
    return lambda random: random.uniform(low, high)


def exponential(mean: float) -> Draw:
    """Memoryless."""
    return lambda random: random.expovariate(1.0 / mean)


def lognormal(mean: float, sigma: float = 0.5) -> Draw:
    """Skewed, as service times of real handlers are; ``sigma`` is that of the logarithm."""
    mu = log(mean) - sigma * sigma / 2
    return lambda random: random.lognormvariate(mu, sigma)


def either(usual: Draw, rare: Draw, *, chance: float) -> Draw:
    """Mostly the one, and with a chance the other: cached and uncached, list and export."""
    return lambda random: rare(random) if random.random() < chance else usual(random)


_NONE: Final = constant(0.0)

_FOREVER: Final = constant(inf)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Source:
    """What requests of one kind are like, and when they come."""

    work_s: Draw = _NONE
    away_s: Draw = _NONE
    path: str = "/"
    timeout_s: Draw = _FOREVER
    cpu: float = 0.0
    upload_s: Draw = _NONE
    download_s: Draw = _NONE
    fails: Callable[[Random, float], bool] | None = None  # gets the time of a request
    since_s: float = 0.0
    until_s: float = inf

    def request(self, random: Random, at_s: float, customer: str) -> SentRequest:
        """Draw a request."""
        return SentRequest(
            at_s,
            customer,
            self.work_s(random),
            self.away_s(random),
            self.path,
            timeout_s=self.timeout_s(random),
            cpu=self.cpu,
            upload_s=self.upload_s(random),
            download_s=self.download_s(random),
            fails=self.fails is not None and self.fails(random, at_s),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Arrivals(_Source):
    """Clients that come independently of each other (a Poisson process), ``per_s`` on average."""

    customers: Sequence[str]
    per_s: float

    def requests(self, random: Random) -> Iterator[SentRequest]:
        """Draw the requests, in the order of their times."""
        at_s = self.since_s
        while (at_s := at_s + random.expovariate(self.per_s)) < self.until_s:
            yield self.request(random, at_s, random.choice(self.customers))


@dataclass(frozen=True, slots=True, kw_only=True)
class ClosedLoop(_Source):
    """A client with a ``number`` of connections.

    Each sends its next request ``again_s`` after a response, or ``rejected_s`` after a rejection.
    ``most`` is the number of requests after which the client has what it wanted, such as the parts of a page.
    """

    customer: str
    number: int
    most: int | None = None
    again_s: float = 0.0002
    rejected_s: float = 0.05


type Traffic = Arrivals | ClosedLoop | Iterable[SentRequest]
"""Requests in the order of their times, or a description of them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Summary:
    """Some requests. ``rejected`` counts them by the limit that rejected them.

    The times are those within which a half, 95 % and 99 % of all were served: infinity if fewer were.
    """

    total: int
    served: int
    rejected: Mapping[str, int]
    left: int
    late: int
    median_s: float
    p95_s: float
    p99_s: float

    @classmethod
    def of(cls, requests: Sequence[SimulatedRequest]) -> Summary:
        """Sum up some requests, perhaps of several simulations."""
        ends = Counter(request.outcome for request in requests)
        times_s = sorted(
            request.ended_s - request.sent.at_s
            for request in requests
            if request.outcome is Outcome.SERVED and request.ended_s is not None
        )

        def within(part: float) -> float:
            place = ceil(part * len(requests)) - 1
            return times_s[place] if 0 <= place < len(times_s) else inf

        return cls(
            total=len(requests),
            served=len(times_s),
            rejected=Counter(request.reason for request in requests if request.outcome is Outcome.REJECTED),
            left=ends[Outcome.ABANDONED],
            late=ends[Outcome.LATE],
            median_s=within(0.5),
            p95_s=within(0.95),
            p99_s=within(0.99),
        )


class Simulation(simulation.Simulation):
    """Also draws its traffic. ``changes`` replaces the service at some times.

    ``restarts`` has a (time, number) for each process that is replaced; the old one finishes its requests. ``phase_s``
    is added to the wall clock, by which the processes time their probes. ``pool_size`` gives each process a pool.
    The processes are the workers of one server, or if it ``has_redis``, a server each. If the service
    ``has_statements``, they time its work.
    """

    _service_class = ServiceModel
    _process_class = Process

    def __init__(
        self,
        service,
        traffic,
        *,
        changes=None,
        restarts=(),
        phase_s=0.0,
        pool_size=0,
        has_statements=False,
        has_redis=False,
        pauses=None,
        seed=0,
        **options,
    ):
        if options.get("queue") is not None:
            options["queue"] = {"secret": WORKERS_SECRET, **options["queue"]}
        super().__init__(service, (), seed=seed, **options)
        self._process_options = {"processes": 1, "threads": None, **options}
        self._phase_s = phase_s
        if pauses is not None:
            self._loop.at = partial(self._at_outside, pauses, self._loop.at)
            self._service.pauses = pauses
        self._set_wall_clocks()
        self._shared_memory = memoryview(bytearray(Neighbours.MEMORY_SIZE))
        self._has_statements = has_statements
        self._redis = None
        if has_redis and options.get("queue") is not None:
            # The judge also runs this module on releases that lack what this import needs.
            from testsupport.sharing.simulated_redis import SimulatedRedis

            self._redis = SimulatedRedis(self._loop)
        for number in range(len(self._processes)):
            self._join_server(number)
        self.placed_s = self._service.placed_s
        if pool_size:
            for process in self._processes:
                process.pool = SimulatedPool(self._loop, pool_size)

        for at_s, number in restarts:
            self._loop.at(at_s, self._restart, number)
        self._services = {0.0: service, **(changes or {})}
        for at_s, changed in self._services.items():
            self._loop.at(at_s, self._service.change, changed)
        for place, source in enumerate(traffic):
            self._add(source, Random(f"{seed} {place}"))

    @property
    def accusations(self) -> list[CapacityFound | Hinted]:
        """The events of the present workers that have named a customer as a culprit."""
        return [event for process in self._processes for event in process.accusations]

    def select(
        self, *, customer: str | None = None, path: str | None = None, since_s: float = 0.0, until_s: float = inf
    ) -> list[SimulatedRequest]:
        """Return the requests that came in a time, of one customer or to one path."""
        return [
            request
            for request in self.requests
            if since_s <= request.sent.at_s < until_s
            and (customer is None or request.sent.customer == customer)
            and (path is None or request.sent.path == path)
        ]

    def useful_s(self, since_s: float = 0.0, until_s: float = inf) -> float:
        """Return the work of the service, in seconds, for requests that were served in that time, and in time."""
        return sum(
            request.sent.work_s
            for request in self.requests
            if request.outcome is Outcome.SERVED
            and request.ended_s is not None
            and since_s <= request.ended_s < until_s
        )

    def possible_s(self, since_s: float = 0.0, until_s: float = inf) -> float:
        """Return the most useful work possible: all that was requested, or all that the service can do."""
        until_s = min(until_s, self._loop.now)
        times_s = [*sorted(self._services), inf]
        able_s = 0.0
        for began_s, ended_s in pairwise(times_s):
            service = self._services[began_s]
            seconds = min(ended_s, until_s) - max(began_s, since_s)
            if seconds > 0.0 and service.speed > 0.0:
                able_s += seconds * service.capacity * service.speed
        requested_s = sum(request.sent.work_s for request in self.requests if since_s <= request.sent.at_s < until_s)
        return min(able_s, requested_s)

    def _at_outside(self, pauses, at, at_s, callback, *arguments):
        is_of_service = getattr(callback, "__self__", None) is self._service
        at(at_s if is_of_service else pauses.runs_again_at(max(at_s, self._loop.now)), callback, *arguments)

    def _restart(self, number: int) -> None:
        if (leaving := self._processes[number].provider) is not None:
            leaving.runtime.windows.neighbours = None
        self._processes[number] = self._process_class(self._loop, self._service, **self._process_options)
        self._set_wall_clocks()
        self._join_server(number)

    def _join_server(self, number: int) -> None:
        process = self._processes[number]
        if process.provider is None:
            return
        process.has_statements = self._has_statements
        if self._service.pauses is not None:
            let_notice_pauses(process.provider)
        if self._redis is not None:
            process.provider.runtime.hosting.count_processes = lambda: 1
            self._redis.join(process.provider)
        else:
            workers = len(self._processes)
            process.provider.runtime.windows.neighbours = Neighbours(self._shared_memory, row=number, workers=workers)

    def _set_wall_clocks(self) -> None:
        for provider in self.providers:
            for pool in provider.runtime.gate.scheduler.pools.values():
                if protection_of(pool).automatic is not None:
                    protection_of(pool).automatic.epoch_s = self._phase_s

    def _add(self, source: Traffic, random: Random) -> None:
        if isinstance(source, ClosedLoop):
            wanted = iter(count() if source.most is None else range(source.most))
            for _ in range(source.number):
                self._loop.at(source.since_s, self._send_request, source, random, wanted)
        else:
            self._schedule_next(source.requests(random) if isinstance(source, Arrivals) else iter(source))

    def _send_request(self, source: ClosedLoop, random: Random, wanted: Iterator[int]) -> None:
        """Send the next request over one of the connections."""
        now = self._loop.now
        if now < source.until_s and next(wanted, None) is not None:
            self._send(source.request(random, now, source.customer), partial(self._send_again, source, random, wanted))

    def _send_again(self, source: ClosedLoop, random: Random, wanted: Iterator[int], request: SimulatedRequest) -> None:
        pause_s = source.rejected_s if request.outcome is Outcome.REJECTED else source.again_s
        self._loop.at(self._loop.now + pause_s, self._send_request, source, random, wanted)
