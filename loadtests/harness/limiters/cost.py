"""What a request that is served at once costs: the CPU time of its server and of Redis, and Redis's commands."""

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection
from itertools import accumulate, count, islice
from random import Random
from typing import NamedTuple

from loadtests.harness.cores import cpu_s
from testsupport.helpers import until

from .setups import Server, Setup, serving

# This many requests are the first of a new customer. They also stand for keys that a worker has to learn again.


@dataclass(frozen=True, slots=True, kw_only=True)
class Traffic:
    """Customers with a long tail: the one of rank n sends 1/n as much as the first, but none comes near its quota."""

    customers: int
    per_s: float
    quota_per_minute: int
    statements: int = 0  # of each request
    new_part: float = 0.1  # of the requests: each is the first of its customer

    def senders(self) -> Iterator[str]:
        """Yield the customer of each request, endlessly. No customer uses more than five sixths of its quota."""
        random = Random(0)
        bounds = list(accumulate(self._rates()))
        requests_per_minute = round(60 * self.per_s)
        sent: dict[int, list[int]] = {}  # by rank: the numbers of its requests in the last minute
        for number in count():
            [rank] = random.choices(range(self.customers), cum_weights=bounds)
            recent = sent[rank] = [one for one in sent.get(rank, ()) if number - one < requests_per_minute]
            is_new = self.new_part and random.random() < self.new_part
            if is_new or 6 * len(recent) >= 5 * self.quota_per_minute:
                yield f"newcomer-{number}"
            else:
                recent.append(number)
                yield f"customer-{rank}"

    def _rates(self) -> list[float]:
        """Return each customer's requests a second. The largest are cut to two thirds of the quota."""
        highest = 2 / 3 * self.quota_per_minute / 60
        rates: list[float] = []
        for rank in range(1, self.customers + 1):
            weights_left = sum(1 / later for later in range(rank, self.customers + 1))
            rates.append(min(highest, (self.per_s - sum(rates)) / rank / weights_left))
        return rates


class Usage(NamedTuple):
    """What a server and its Redis have used."""

    server_us: float
    redis_us: float
    redis_commands: float


class Cost(NamedTuple):
    """What the requests of one setup have cost."""

    periods: list[Usage]  # for one request, in each period
    per_s: float  # the lowest rate that a period has reached
    enforces_quota: bool


class Client:
    """Sends one request at a time, over one connection."""

    def __init__(self, server: Server) -> None:
        self._connection = HTTPConnection("127.0.0.1", server.port, timeout=60)
        until(self._connect, lambda: time.sleep(0.05))

    def get(self, customer: str) -> int:
        """Return the status of a customer's request."""
        self.send(customer)
        return self.read_status()

    def send(self, customer: str, path: str = "/") -> None:
        self._connection.request("GET", path, headers={"authorization": f"Token {customer}"})

    def read_status(self) -> int:
        response = self._connection.getresponse()
        response.read()
        return response.status

    def enforces_quota(self, amount: int) -> bool:
        """Return whether a customer that exceeds the quota is rejected, while another is still served."""
        # One window may end meanwhile.
        statuses = (self.get("greedy") for _ in range(2 * amount + 1))
        return HTTPStatus.TOO_MANY_REQUESTS in statuses and self.get("modest") == HTTPStatus.OK

    def close(self) -> None:
        self._connection.close()

    def _connect(self) -> bool:
        try:
            self._connection.connect()
        except ConnectionRefusedError:
            return False
        return True


def measure_costs(
    setups: Sequence[Setup], traffic: Traffic, *, settle_s: float, periods: int, period_s: float
) -> dict[Setup, Cost]:
    """Send all setups the same requests at the same time, so that the machine's speed cancels out."""
    per_s = traffic.per_s
    requests = round(period_s * per_s)
    quota = f"{traffic.quota_per_minute}/minute"
    with ExitStack() as stack:
        serve = partial(serving, quota=quota, statements=traffic.statements)
        servers = {setup: stack.enter_context(serve(setup)) for setup in setups}
        clients = {setup: stack.enter_context(closing(Client(server))) for setup, server in servers.items()}

        # The first request waits until the app is loaded. Then every customer calls once.
        names = [f"customer-{rank}" for rank in range(traffic.customers)]
        send_to_all(clients.values(), names[:1], per_s)
        send_to_all(clients.values(), names, per_s)

        senders = traffic.senders()
        send_to_all(clients.values(), list(islice(senders, round(settle_s * per_s))), per_s)

        usages: dict[Setup, list[Usage]] = {setup: [] for setup in setups}
        longest_s = 0.0
        for _ in range(periods):
            customers = list(islice(senders, requests))
            before = {setup: _usage(server) for setup, server in servers.items()}
            longest_s = max(longest_s, send_to_all(clients.values(), customers, per_s))
            for setup, server in servers.items():
                pairs = zip(before[setup], _usage(server), strict=True)
                usages[setup].append(Usage(*((last - first) / requests for first, last in pairs)))

        return {
            setup: Cost(
                periods=usages[setup],
                per_s=requests / longest_s,
                enforces_quota=client.enforces_quota(traffic.quota_per_minute),
            )
            for setup, client in clients.items()
        }


def send_to_all(
    clients: Iterable[Client], customers: Sequence[str], per_s: float, *, path: str = "/", may_reject: bool = False
) -> float:
    """Send each customer's request through every client, and return the seconds that it took."""
    random = Random(0)
    order = list(clients)
    began_at = time.monotonic()
    for number, customer in enumerate(customers):
        due_at = began_at + number / per_s
        time.sleep(max(0.0, due_at - time.monotonic()))

        # The first server after a pause finds the coldest caches.
        random.shuffle(order)
        for client in order:
            client.send(customer, path)

        for client in order:
            status = client.read_status()
            if status != HTTPStatus.OK and not (may_reject and status == HTTPStatus.TOO_MANY_REQUESTS):
                raise RuntimeError(f"{customer} got status {status}, but all must be served")
    return time.monotonic() - began_at


def _usage(server: Server) -> Usage:
    """Return the usage so far, by all of the server's processes and threads."""
    server_s = cpu_s(process.pid for process in (server.process, *server.process.children()))
    if server.redis is None:
        return Usage(1e6 * server_s, 0.0, 0.0)

    cpu = server.redis.info("cpu")
    redis_s = float(cpu["used_cpu_user"]) + float(cpu["used_cpu_sys"])
    commands = sum(calls for name, calls in server.redis.commands().items() if name != "info")
    return Usage(1e6 * server_s, 1e6 * redis_s, commands)
