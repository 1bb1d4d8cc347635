"""Quotas in tokens over four real processes: how far they are exceeded, and whether the headers are true."""

import json
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate
from typing import NamedTuple

import pytest

from testsupport.redis_servers import RedisServer

PROCESSES = 4
TOKENS = 300_000
LOGINS = 40
CREDIT = 100_000
LATE_S = 0.25  # a request may wait this long for those that are under way, on a busy machine

WORKER = """
    import asyncio, json, random, re, sys, time
    from ezthrottle_provider import ASGIFairQueue, Customer, Provider

    url, namespace, tokens, logins, seed = sys.argv[1], sys.argv[2], *map(int, sys.argv[3:])
    provider = Provider(redis_url=url or None, namespace=namespace, secret="a secret that is as long as it has to be",
                        resolve=lambda key: Customer("acme"), max_concurrent=64, headers=["ratelimit"],
                        tiers={"default": {"quota": [f"{tokens} tokens/day", "1000000/hour"]}},
                        routes=[{"path": "/login", "quota": f"{logins}/day", "quota_statuses": [401]}])
    chance = random.Random(seed)

    async def app(scope, receive, send):
        await asyncio.sleep(chance.uniform(0.005, 0.03))
        login = scope["path"] == "/login"
        if not login:
            scope["ezthrottle.cost"] = {"tokens": scope["tokens"]}
        await send({"type": "http.response.start", "status": 401 if login else 200, "headers": []})
        await send({"type": "http.response.body", "body": b""})

    async def request(queue, path):
        row = [time.time(), 0.0, 0, 0, None]
        async def send(message):
            if message["type"] == "http.response.start":
                found = re.search(rb'"tokens-per-day";r=([0-9]+)', dict(message["headers"]).get(b"ratelimit", b""))
                row[1:] = time.time(), message["status"], tokens, found and int(found[1])
        tokens = round(10 * 100 ** chance.random()) if path == "/x" else 0
        scope = {"type": "http", "method": "GET", "path": path, "headers": [(b"x-api-key", b"k")],
                 "client": ("192.0.2.1", 50_000), "asgi": {"spec_version": "2.4"}, "tokens": tokens}
        await queue(scope, None, send)
        return row

    async def flood(queue, path, seconds):
        rows, end = [], time.time() + seconds
        async def client():
            while time.time() < end:
                rows.append(await request(queue, path))
                if rows[-1][2] == 429:
                    await asyncio.sleep(0.02)
        await asyncio.gather(*(client() for _ in range(8)))
        return rows

    async def main():
        queue = ASGIFairQueue(app, provider=provider)
        await request(queue, "/start")
        while url and not provider.runtime.redis.thread.state.exchanges:
            await asyncio.sleep(0.01)
        print(flush=True)
        for line in sys.stdin:
            task = json.loads(line)
            if "credit" in task:
                provider.credit("acme", {"tokens": task["credit"]})
                print(flush=True)
            else:
                print(json.dumps(await flood(queue, task["path"], task["seconds"])), flush=True)

    asyncio.run(main())
    provider.close()
"""


class Row(NamedTuple):
    """A request: when it began and was answered, its status and tokens, and how many are left by its headers."""

    started: float
    ended: float
    status: int
    tokens: int
    left: int | None


class Workers:
    """Processes that serve one customer."""

    def __init__(self, processes: list[subprocess.Popen[str]]) -> None:
        self.processes = processes
        for process in processes:
            self._read_line(process)

    def flood(self, path: str, seconds: float) -> list[Row]:
        """Let all processes serve as many requests as they can; return them by the time of their replies."""
        for process in self.processes:
            self._send_task(process, {"path": path, "seconds": seconds})
        rows = [Row(*row) for process in self.processes for row in json.loads(self._read_line(process))]
        return sorted(rows, key=lambda row: row.ended)

    def credit(self, tokens: int) -> None:
        """Let the first process give tokens back."""
        self._send_task(self.processes[0], {"credit": tokens})
        self._read_line(self.processes[0])

    def _send_task(self, process: subprocess.Popen[str], task: dict[str, object]) -> None:
        assert process.stdin is not None
        process.stdin.write(json.dumps(task) + "\n")
        process.stdin.flush()

    def _read_line(self, process: subprocess.Popen[str]) -> str:
        assert process.stdout is not None
        return process.stdout.readline()


@contextmanager
def workers(url: str, namespace: str) -> Iterator[Workers]:
    """``{}`` in the namespace stands for the number of the process."""
    command = [sys.executable, "-c", textwrap.dedent(WORKER), url]
    processes = [
        subprocess.Popen(
            [*command, namespace.format(seed), str(TOKENS), str(LOGINS), str(seed)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for seed in range(PROCESSES)
    ]
    try:
        yield Workers(processes)
    finally:
        for process in processes:
            process.kill()
            process.communicate()


def excess(rows: list[Row], quota: int) -> tuple[int, int, float]:
    """Return by how much a quota was exceeded, what was under way at its end, and how late the last request began."""
    served = [row for row in rows if row.status == 200]
    totals = list(accumulate(row.tokens for row in served))
    ended = next((row.ended for row, total in zip(served, totals, strict=True) if total >= quota), served[-1].ended)
    in_flight = sum(row.tokens for row in served if row.started < ended <= row.ended)
    return totals[-1] - quota, in_flight, max(row.started for row in served) - ended


@pytest.mark.timed
@pytest.mark.parametrize("store", ["redis", "file"])
def test_quotas_in_units_hold_over_four_processes(store: str, store_server: RedisServer):
    with workers(store_server.url if store == "redis" else "", store_server.fresh_namespace()) as several:
        failed = sum(row.status == 401 for row in several.flood("/login", 1.5))
        assert failed == LOGINS

        rows = several.flood("/x", 4.0)
        over, in_flight, late_s = excess(rows, TOKENS)
        print(f"{over} tokens above {TOKENS}; {in_flight} were under way; the last began {late_s:.3f} s later")
        assert 0 <= over < TOKENS / 10
        assert late_s < LATE_S
        assert 0 == sum(row.status == 200 for row in several.flood("/x", 0.3))
        served = [row for row in rows if row.status == 200]
        assert [] == [row for row in served if row.left is None]
        for row in served[:: len(served) // 100]:
            used = sum(one.tokens for one in served if one.ended < row.started)
            assert row.left <= max(0, TOKENS - used)  # no header promises what was used before its request

        several.credit(CREDIT)
        again = sum(row.tokens for row in several.flood("/x", 3.0) if row.status == 200)
        print(f"{again} tokens served after {CREDIT} were given back")
        assert 0 <= again + over - CREDIT < TOKENS / 10


@pytest.mark.timed
def test_control_four_processes_with_a_ledger_each_exceed_the_quota():
    with workers("", "alone{}") as several:
        over, *_ = excess(several.flood("/x", 6.0), TOKENS)
        assert over > TOKENS
