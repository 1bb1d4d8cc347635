"""Floods the shop with one customer's reports, and measures the requests of five quiet customers."""

import asyncio
import itertools
import math
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import aiohttp
import tokens

FLOODER = "acme"
FLOOD_CONNECTIONS = 100
QUIET = ("ada", "bob", "cleo", "dan", "eve")
QUIET_RPS = 20  # of all five together
TIMEOUT_S = 10  # after which a quiet customer gives up


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    calm_s: list[float]  # the quiet customers' latencies before the flood; infinite for a failure
    flooded_s: list[float]  # and from its first moment on
    reports: Counter[int | None]  # how often the flooder got each status


class Client:
    """Sends each request to the next server, as a load balancer would."""

    def __init__(self, session: aiohttp.ClientSession, urls: Sequence[str], jwt_secret: str) -> None:
        self._session = session
        self._urls = itertools.cycle(urls)
        self._tokens = {name: tokens.issue(name, "free", secret=jwt_secret) for name in QUIET}
        self._tokens[FLOODER] = tokens.issue(FLOODER, "pro", secret=jwt_secret)

    async def get(self, path: str, customer: str, *, timeout_s: float | None = None) -> int | None:
        """Return the status of the response, or None if there was none."""
        headers = {"Authorization": f"Bearer {self._tokens[customer]}"}
        try:
            async with asyncio.timeout(timeout_s), self._session.get(next(self._urls) + path, headers=headers) as reply:
                await reply.read()
                return reply.status
        except aiohttp.ClientError, TimeoutError:
            return None


async def measure(urls: Sequence[str], *, jwt_secret: str, calm_s: float, flood_s: float) -> Result:
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
        client = Client(session, urls, jwt_secret)
        calm = await ask_quietly(client, calm_s)

        reports: Counter[int | None] = Counter()
        async with asyncio.TaskGroup() as group:
            flood = [group.create_task(ask_for_reports(client, reports)) for _ in range(FLOOD_CONNECTIONS)]
            flooded = group.create_task(ask_quietly(client, flood_s))

            # The flood lasts until the last quiet request has ended, but each run counts reports for the same time.
            await asyncio.sleep(flood_s)
            in_time = reports.copy()
            await flooded
            for task in flood:
                task.cancel()

    return Result(calm_s=calm, flooded_s=flooded.result(), reports=in_time)


async def ask_quietly(client: Client, duration_s: float) -> list[float]:
    """Ask by the clock and not after each response, so that a slow API is measured as often as a quick one."""

    async def latency_of(number: int) -> float:
        await asyncio.sleep(number / QUIET_RPS)
        began = time.monotonic()
        status = await client.get("/orders", QUIET[number % len(QUIET)], timeout_s=TIMEOUT_S)
        return time.monotonic() - began if status == 200 else math.inf

    return await asyncio.gather(*map(latency_of, range(math.ceil(duration_s * QUIET_RPS))))


async def ask_for_reports(client: Client, statuses: Counter[int | None]) -> None:
    """Ask for one report after the other, and ignore ``Retry-After``, as a careless script does."""
    while True:
        status = await client.get("/report", FLOODER)
        statuses[status] += 1
        if status != 200:
            await asyncio.sleep(0.1)
