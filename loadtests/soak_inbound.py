"""Memory, threads and file descriptors stay flat through half an hour of floods and changing customers.

One uvicorn with Redis, ``set_customer``, a quota and the automatic limit. In each cycle of a minute, 4,000 new
customers send a request, each with a new key and address. For a quarter of the cycle another new customer floods on 48
connections, which hang up one by one in the second half of the flood, and uses up its quota. On a busy machine a cycle
takes longer, and has the same customers.

The server starts with a full table of 100,000 earlier customers. Its other tables fill until their entries expire,
within ten minutes. So the growth is that from the first three cycles of the second half to its last three, by their
medians. The control is three more cycles, in which the app leaks 5 kB with each request, and a thread and a file with
every thousandth.

    python -m loadtests.soak_inbound [--cycles 120]
"""

import asyncio
import json
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from ipaddress import IPv4Address
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from loadtests.harness.servers import Placement, Server
from loadtests.harness.soak_app import LEAK, QUICK_PATH, SLOW_PATH, STATE, SoakApp
from testsupport.load_generator import header
from testsupport.redis_servers import RedisServer, redis_server

__all__ = ["FULL", "Plan", "measure"]

# The goal and the bound of each growth. Two background threads and the connections to Redis come and go.
_MAX_GROWTH: Final = {"resident MB": (5, 20), "threads": (2, 2), "file descriptors": (2, 2)}
_COMPARED_CYCLES: Final = 3
_CALM_CLIENTS: Final = 16
_FLOOD_CLIENTS: Final = 48
_FLOOD_PART: Final = 0.25
# The flood uses up its quota if it is served at this rate, which is less than half of the app's capacity.
_QUOTA_PER_FLOOD_S: Final = 30
_RETRY_AFTER_S: Final = 0.25
_SETTLE_S: Final = 1.0  # for the server to close the connections of a cycle
_RESPONSE_WITHIN_S: Final = 120.0
_FIRST_ADDRESS: Final = IPv4Address("10.0.0.0")  # only ever named in X-Forwarded-For

_Sample = dict[str, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """``customers`` are the new ones of a cycle. The first half must last longer than ten minutes."""

    cycles: int
    cycle_s: float
    customers: int


FULL = Plan(cycles=30, cycle_s=60.0, customers=4_000)


def measure(plan: Plan) -> Report:
    """Run the soak, and then its control on the same server."""
    quota = f"{round(plan.cycle_s * _FLOOD_PART * _QUOTA_PER_FLOOD_S)}/minute"
    with redis_server(own=True) as redis, TemporaryDirectory() as folder:
        app = SoakApp(redis_url=redis.url, state_dir=folder, quota=quota)
        with Server(app, Placement()) as server:
            traffic = _Traffic(plan, server.port)
            samples = asyncio.run(_run_cycles(plan, traffic, redis))
    return _judge(plan, samples, traffic.statuses)


def _judge(plan: Plan, samples: Sequence[_Sample], statuses: Counter[int]) -> Report:
    report = Report("After each cycle; the last three are the control", "cycle", *samples[0])
    for cycle, sample in enumerate(samples, start=1):
        report.row(cycle, *sample.values())

    steady = samples[plan.cycles // 2 : plan.cycles]
    leaking = samples[plan.cycles - _COMPARED_CYCLES :]
    for name, (goal, bound) in _MAX_GROWTH.items():
        report.at_most(f"growth of {name}", _growth(steady, name), bound, goal=goal, control=_growth(leaking, name))

    # With fewer, a cycle would be compared with itself.
    report.at_least("cycles in the second half", len(steady), 2 * _COMPARED_CYCLES)
    report.exactly("responses other than 200, 429 and 503", statuses.total() - _sum_of(statuses, 200, 429, 503), 0)
    report.at_least("served requests ÷ customers", statuses[200] / (len(samples) * plan.customers), 0.9)
    report.above("rejected requests", _sum_of(statuses, 429, 503), 0)
    report.above("longest queue in the second half", max(sample["longest queue"] for sample in steady), 0)
    report.above(
        "part of its cycles that ended with Redis", sum(one["uses Redis"] for one in steady) / len(steady), 0.5
    )
    report.figure("responses", dict(statuses))
    return report


def _growth(samples: Sequence[_Sample], name: str) -> float:
    values = [sample[name] for sample in samples]
    return median(values[-_COMPARED_CYCLES:]) - median(values[:_COMPARED_CYCLES])


def _sum_of(statuses: Counter[int], *wanted: int) -> int:
    return sum(statuses[status] for status in wanted)


async def _run_cycles(plan: Plan, traffic: _Traffic, redis: RedisServer) -> list[_Sample]:
    # The first response shows that the server has started.
    await traffic.get(STATE)

    samples = []
    for cycle in range(plan.cycles + _COMPARED_CYCLES):
        if cycle == plan.cycles:
            await traffic.get(LEAK)
        await traffic.run_cycle(cycle)
        await asyncio.sleep(_SETTLE_S)

        sample: _Sample = json.loads(await traffic.get(STATE))
        sample["MB in Redis"] = int(redis.info("memory")["used_memory"]) / 1e6
        samples.append(sample)
        print(f"cycle {cycle + 1}:", ", ".join(f"{name} {value:.0f}" for name, value in sample.items()), flush=True)
    return samples


@dataclass(frozen=True, slots=True)
class _Connection:
    """Unlike the load generator, which polls to be punctual, this takes no CPU while it waits."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def get(self, path: str, customer: int) -> tuple[int, bytes]:
        identity = f"x-api-key: key-of-customer-{customer:08}\r\nx-forwarded-for: {_FIRST_ADDRESS + customer}"
        self.writer.write(f"GET {path} HTTP/1.1\r\nhost: test\r\n{identity}\r\n\r\n".encode())
        async with asyncio.timeout(_RESPONSE_WITHIN_S):
            head = await self.reader.readuntil(b"\r\n\r\n")
            body = await self.reader.readexactly(int(header(head.lower(), b"content-length") or 0))
        return int(head.split()[1]), body


class _Traffic:
    def __init__(self, plan: Plan, port: int) -> None:
        self._plan = plan
        self._port = port
        self.statuses = Counter[int]()

    async def get(self, path: str) -> bytes:
        async with self._connect() as connection:
            _, body = await connection.get(path, customer=0)
        return body

    async def run_cycle(self, cycle: int) -> None:
        plan = self._plan
        flooder = cycle * plan.customers
        began_at = time.monotonic()
        interval_s = plan.cycle_s / plan.customers
        arrivals = ((began_at + number * interval_s, flooder + number) for number in range(1, plan.customers))

        async with asyncio.TaskGroup() as clients:
            for _ in range(_CALM_CLIENTS):
                clients.create_task(self._send_calmly(arrivals))

            flood_s = plan.cycle_s * _FLOOD_PART
            await asyncio.sleep(flood_s)
            for number in range(_FLOOD_CLIENTS):
                early_s = flood_s / 2 * number / _FLOOD_CLIENTS
                clients.create_task(self._flood(flooder, flood_s - early_s))

    async def _send_calmly(self, arrivals: Iterator[tuple[float, int]]) -> None:
        async with self._connect() as connection:
            for due_at, customer in arrivals:
                await asyncio.sleep(due_at - time.monotonic())
                status, _ = await connection.get(QUICK_PATH, customer)
                self.statuses[status] += 1

    async def _flood(self, customer: int, seconds: float) -> None:
        with suppress(TimeoutError):
            async with self._connect() as connection, asyncio.timeout(seconds):
                while True:
                    status, _ = await connection.get(SLOW_PATH, customer)
                    self.statuses[status] += 1
                    if status != 200:
                        await asyncio.sleep(_RETRY_AFTER_S)

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[_Connection]:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        try:
            yield _Connection(reader, writer)
        finally:
            writer.close()


if __name__ == "__main__":
    run(measure, FULL)
