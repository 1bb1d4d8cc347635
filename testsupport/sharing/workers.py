"""Starts, kills and pauses worker processes, sends requests to them, and observes which requests run."""

import fcntl
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from math import inf
from pathlib import Path
from typing import NamedTuple

from ezthrottle_provider.ledger.limits import address_of
from ezthrottle_provider.scheduling.places import hashed
from testsupport.load_generator import Connection, Generator
from testsupport.redis_servers import RedisServer
from testsupport.sharing.apps import RECORD, options_of

__all__ = [
    "Client",
    "Observer",
    "Sampler",
    "Span",
    "Worker",
    "Workers",
    "leases_by_process",
    "max_excess_over_rate",
    "with_long_timeouts",
]

_ROOT = Path(__file__).resolve().parents[2]
_PIPE_BYTES = 1 << 20
_F_SETPIPE_SZ = 1031  # only on Linux
_STARTS_WITHIN_S = 90.0
_ATTEMPTS = 3


def with_long_timeouts(url: str) -> str:
    """Add the longest allowed timeouts to a Redis URL, so that a busy machine causes no local fallback."""
    return f"{url}?socket_timeout=1&socket_connect_timeout=1"


class Worker:
    """A process that serves from now on, until it is killed or ended; with ``fork`` it forks, and both serve."""

    def __init__(self, number: int, pipe: int, spec: dict[str, object]) -> None:
        self.number = number
        self.is_paused = False
        with ExitStack() as stack:
            address = ("127.0.0.1", 0)
            sockets = [stack.enter_context(socket.create_server(address, backlog=1024)) for _ in range(2)]
            sockets = sockets if spec["fork"] else sockets[:1]
            self.ports = [one.getsockname()[1] for one in sockets]
            fds = [one.fileno() for one in sockets]
            spec = {**spec, "number": number, "pipe": pipe, "fds": fds}
            self.process = subprocess.Popen(
                [sys.executable, "-W", "error", "-m", "testsupport.sharing.apps", json.dumps(spec)],
                cwd=_ROOT,
                stdin=subprocess.PIPE,  # its end tells the worker to end, also when this process is killed
                pass_fds=[*fds, pipe],
            )

    @property
    def runs(self) -> bool:
        """Whether it is there, and not paused."""
        return self.process.poll() is None and not self.is_paused

    def state(self, place: int = 0):
        """Return the process's state. Raises ``OSError`` if it does not respond."""
        connection = http.client.HTTPConnection("127.0.0.1", self.ports[place], timeout=5.0)
        try:
            connection.request("GET", "/state")
            return json.loads(connection.getresponse().read())
        finally:
            connection.close()

    def kill(self) -> None:
        """End it as ``kill -9`` does."""
        self.process.kill()
        self.process.wait()

    def pause(self) -> None:
        """Suspend it with SIGSTOP."""
        self.process.send_signal(signal.SIGSTOP)
        while os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            time.sleep(0.0001)
        assert self.process.poll() is None, "a worker ended that was to be paused"
        self.is_paused = True

    def resume(self) -> None:
        """Resume it with SIGCONT."""
        self.is_paused = False
        self.process.send_signal(signal.SIGCONT)

    def end(self) -> None:
        """End it gracefully."""
        self.process.terminate()
        self.process.wait(10.0)

    def close(self) -> None:
        """End it, and its child: that reads the same end of a pipe."""
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()
        with suppress(OSError):
            self.process.stdin.close()


class Span(NamedTuple):
    """A request that ran. ``waited_s`` lies between its arrival in the process and its start."""

    start: float
    end: float
    worker: int
    waited_s: float


class Observer:
    """Reads the start and end records of all workers, in the order in which they were written."""

    def __init__(self) -> None:
        self._reader, self.writer = os.pipe()
        os.set_blocking(self._reader, False)
        if sys.platform == "linux":
            fcntl.fcntl(self.writer, _F_SETPIPE_SZ, _PIPE_BYTES)
        self._running = {}  # (worker, request) -> (customer, start, waited)
        self._now = defaultdict(int)
        self.spans: dict[int, list[Span]] = defaultdict(list)  # of each customer, as they ended
        self.most: dict[int, int] = defaultdict(int)  # that ran at once, of each customer
        self.most_of_all = 0

    def readable(self) -> None:
        """Read the new records."""
        with suppress(BlockingIOError):
            while data := os.read(self._reader, RECORD.size * 4096):  # what is written at once is read at once
                for record in RECORD.iter_unpack(data):
                    self._take(*record)

    def _take(self, what, worker, customer, request, when_ns, waited_us):
        if what == b"<":
            self._running[worker, request] = customer, when_ns / 1e9, waited_us / 1e6
            self._now[customer] += 1
            self.most[customer] = max(self.most[customer], self._now[customer])
            self.most_of_all = max(self.most_of_all, len(self._running))
        else:
            self._end(worker, request, when_ns / 1e9)

    def _end(self, worker, request, when):
        customer, start, waited_s = self._running.pop((worker, request), (None, 0.0, 0.0))
        if customer is not None:  # else it was counted apart
            self._now[customer] -= 1
            self.spans[customer].append(Span(start, when, worker, waited_s))

    def gone(self, worker: int) -> int:
        """Stop counting the running requests of a dead or paused worker; return their number."""
        self.readable()
        requests = [request for number, request in self._running if number == worker]
        for request in requests:
            self._end(worker, request, time.monotonic())
        return len(requests)

    def running(self, customer: int) -> int:
        """How many of a customer's requests run now."""
        self.readable()
        return self._now[customer]

    def recount(self, customer: int) -> None:
        """Reset the customer's peak concurrency."""
        self.most[customer] = self.running(customer)

    def forget(self) -> None:
        """Drop the spans that have ended."""
        self.spans.clear()

    def used(self, customer: int, begin: float, end: float) -> float:
        """How many of a customer's requests ran on average."""
        spans = [(span.start, span.end) for span in self.spans[customer]]
        spans += [(start, inf) for who, start, _ in self._running.values() if who == customer]
        return sum(max(0.0, min(end, last) - max(begin, first)) for first, last in spans) / (end - begin)

    def starts(self, customer: int, begin: float = 0.0, end: float = inf) -> list[float]:
        """When a customer's requests started."""
        starts = [span.start for span in self.spans[customer]]
        starts += [start for who, start, _ in self._running.values() if who == customer]
        return sorted(start for start in starts if begin <= start < end)

    def close(self) -> None:
        """Close the pipe."""
        os.close(self._reader)
        os.close(self.writer)


class Client:
    """A closed-loop client of one process, which sends ``times`` requests."""

    def __init__(self, generator: Generator, port: int, key: str, *, service_us: int, times: float) -> None:
        self._generator = generator
        self._request = b"GET /work?%d HTTP/1.1\r\nhost: test\r\nx-api-key: %s\r\n\r\n" % (service_us, key.encode())
        self._left = times
        self.statuses: set[int] = set()
        self.is_lost = False
        self.connection = Connection(generator, self, port=port)
        self._send_next()

    def _send_next(self):
        if self._left > 0:
            self._left -= 1
            self.connection.send(self._request)

    def on_response(self, connection, answer):
        self.statuses.add(answer.status)
        self._send_next()

    def on_disconnect(self, connection):
        self.is_lost = True

    def stop(self) -> None:
        """Send no more requests."""
        self._left = 0


class Workers:
    """Several processes, their observer and their clients, until the block ends."""

    def __init__(self, number: int = 4, *, url: str = "", fork: str = "", mutant: str = "", client=None, **options):
        self._number = number
        self._spec = {"options": options_of(url, **options), "fork": fork, "mutant": mutant, **(client or {})}
        self._customers = count(1)
        self._clients: list[Client] = []
        self.shares = bool(url or client)
        self.workers: list[Worker] = []

    def __enter__(self):
        with ExitStack() as stack:
            self.observer = Observer()
            stack.callback(self.observer.close)
            self._stack = stack.enter_context(ExitStack())
            self.generator = stack.enter_context(Generator(0))
            self.generator.selector.register(self.observer._reader, 1, _Watch(self.observer))
            for _ in range(self._number):
                self.start()
            self.await_start()
            self._all = stack.pop_all()
        return self

    def __exit__(self, *details):
        self._all.close()

    def start(self, **spec) -> Worker:
        """Start one more process; ``await_start`` waits for it."""
        spec = {**self._spec, **spec}
        if not self.shares:
            # As on separate machines, they share no file either.
            spec["options"] = {**spec["options"], "namespace": f"alone-{len(self.workers)}"}
        worker = Worker(len(self.workers), self.observer.writer, spec)
        self._stack.callback(worker.close)
        self.workers.append(worker)
        return worker

    def await_start(self) -> None:
        """Wait until all processes serve, and know of each other."""
        deadline = time.monotonic() + _STARTS_WITHIN_S
        places = [(worker, place) for worker in self.alive for place in range(len(worker.ports))]
        while not all(self._is_up(worker, place, len(places)) for worker, place in places):
            assert time.monotonic() < deadline, "a worker did not start"
            time.sleep(0.02)

    def _is_up(self, worker, place, processes):
        try:
            state = worker.state(place)
        except OSError:
            assert worker.process.poll() is None, "a worker ended instead of starting"
            return False
        return not self.shares or (not state["alone"] and state["processes"] == processes)

    @property
    def alive(self) -> list[Worker]:
        """The processes that run."""
        return [worker for worker in self.workers if worker.runs]

    def states(self):
        """Return the state of each running process."""
        return [worker.state(place) for worker in self.alive for place in range(len(worker.ports))]

    def losses(self) -> int:
        """How often any process lost Redis."""
        return sum(name == "SharingLost" for state in self.states() for name, *_ in state["changes"])

    def customer(self) -> int:
        """Return the number of a new customer."""
        return next(self._customers)

    def clients(self, key, per_process, *, workers=None, service_us=10_000, times=inf) -> list[Client]:
        """Start clients with one key for each process. They send requests until ``stop``."""
        clients = [
            Client(self.generator, port, key, service_us=service_us, times=times)
            for worker in (self.alive if workers is None else workers)
            for port in worker.ports
            for _ in range(per_process)
        ]
        self._clients += clients
        return clients

    def run(self, seconds: float, until=None) -> None:
        """Run the clients and the observer for a while."""
        self.generator.run(seconds, until=until)
        self.observer.readable()

    def stop(self) -> list[Client]:
        """Let all clients come to an end, and return them."""
        clients, self._clients = self._clients, []
        for client in clients:
            client.stop()
        self.run(10.0, until=lambda: not any(client.connection.busy and not client.is_lost for client in clients))
        for client in clients:
            client.connection.close()
        return clients

    def drop_lost_clients(self) -> set[int]:
        """Remove the clients of dead processes; return the statuses of their responses."""
        lost = [client for client in self._clients if client.is_lost]
        self._clients = [client for client in self._clients if not client.is_lost]
        return {status for client in lost for status in client.statuses}

    def undisturbed(self, measure):
        """Return the result of the first run in which no process lost Redis, whatever that result is."""
        found = None
        for _ in range(_ATTEMPTS):
            before = self.losses()
            found = measure()
            if self.losses() == before:
                break
        return found


class _Watch:
    """Reads the observer's pipe while the generator runs."""

    def __init__(self, observer):
        self.readable = observer.readable

    def close(self):
        pass


class Sampler:
    """Polls Redis for the leased slots of some customers while the workers run, and keeps the peak."""

    def __init__(
        self, workers: Workers, server: RedisServer, namespace: str, customers: Iterable[int], *, every_s: float = 0.01
    ) -> None:
        self._generator = workers.generator
        self._readers = [partial(leases_by_process, server, namespace, customer) for customer in customers]
        self._every_s = every_s
        self.most = 0  # of one customer
        self._sample()

    def _sample(self):
        self.most = max(self.most, *(sum(read().values()) for read in self._readers))
        self._generator.at(time.monotonic() + self._every_s, self._sample)


def leases_by_process(server: RedisServer, namespace: str, customer: int) -> dict[str, int]:
    """Return the slots of a customer's limit that Redis counts for each process, including those that have expired."""
    script = (
        "local line = redis.call('HGET', KEYS[1], ARGV[1]) return cjson.encode(line and cmsgpack.unpack(line)[1] or {})"
    )
    text = server.ask("EVAL", script, "1", f"ez:{{{namespace}}}:limits", hashed(f"id:capped-{customer}"))
    held = Counter()
    for worker, slots in dict(json.loads(text)).items():
        held[address_of(worker)] += slots
    return dict(+held)


def max_excess_over_rate(starts: list[float], rps: float) -> float:
    """By how much the starts in any window exceed its length times the rate."""
    most = 0.0
    # The worst window that ends now begins where the starts were furthest behind the rate.
    least = 0.0
    for number, start in enumerate(starts):
        behind = number - rps * (start - starts[0])
        least = min(least, behind)
        most = max(most, behind + 1 - least)
    return most
