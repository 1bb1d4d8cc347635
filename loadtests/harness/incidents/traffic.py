"""The incidents, and the clients that send them to a port on loopback. Times count from the start of the incident."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import closing
from dataclasses import dataclass
from http import HTTPStatus
from random import Random
from typing import Any, Final, NamedTuple

PLACES: Final = 8  # the requests that a service works on at once
NOISY: Final = "noisy-0"
NO_RESPONSE: Final = 0  # in the place of a status

_USUAL_S: Final = 0.05
# A client gives up after this many seconds more than the work of its request takes.
_PATIENCE_S: Final = 10.0
_EVENT_PATIENCE_S: Final = 5.0
_MAX_DRAIN_S: Final = 6.0
_START_TIMEOUT_S: Final = 120.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Background:
    """The ordinary traffic before and during an incident."""

    calm_s: int = 20
    lasts_s: int = 30  # the incident
    usual_s: float = _USUAL_S
    quiet_customers: int = 6
    quiet_per_s: int = 8
    noisy_per_s: int = 2
    noisy_goes_on: bool = False  # with its ordinary requests, during the incident


@dataclass(frozen=True, slots=True, kw_only=True)
class Incident:
    """What the noisy customer sends, and how the service is judged."""

    background: Background = Background()
    work_s: float = _USUAL_S
    path: str = "/items"
    connections: int = 0  # each sends again as soon as it is served
    pause_s: float = 0.0  # of a connection that was not served
    patience_s: float = _PATIENCE_S  # of these connections, and of a burst
    per_s: int = 0  # requests that arrive whatever the responses are
    burst: int = 0  # requests at once
    burst_every_s: int = 10
    grace_s: float = 5.0  # until latency and work count
    min_work: float = 0.7  # the part of its capacity that the service must spend on work

    @property
    def is_slow(self) -> bool:
        return self.work_s > _USUAL_S


INCIDENTS: Final = {
    "script": Incident(connections=48, pause_s=0.1),
    "fleet": Incident(connections=400, pause_s=0.5),
    "firehose": Incident(per_s=480),
    "cron": Incident(burst=500, min_work=0.0),
    "exports": Incident(connections=12, work_s=3.0, path="/export", pause_s=1.0),
    "stuck": Incident(per_s=2, work_s=8.0, min_work=0.0, grace_s=12.0),
}


class Response(NamedTuple):
    customer: str
    sent_at: float
    latency_s: float
    status: int
    work_s: float


class _Connection:
    """A minimal HTTP client, because a full one would take the CPU from the servers."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def get(self, customer: str, target: str) -> int:
        """Return the status. There are two attempts, because the server may have closed a kept connection."""
        for _ in range(2):
            try:
                return await self._exchange(customer, target)
            except OSError, asyncio.IncompleteReadError:
                self.close()
        return NO_RESPONSE

    def close(self) -> None:
        if self._streams is not None:
            _, writer = self._streams
            writer.close()
            self._streams = None

    async def _exchange(self, customer: str, target: str) -> int:
        if self._streams is None:
            self._streams = await asyncio.open_connection("127.0.0.1", self._port)
        reader, writer = self._streams
        writer.write(f"GET {target} HTTP/1.1\r\nHost: localhost\r\nx-api-key: {customer}\r\n\r\n".encode())

        head = await reader.readuntil(b"\r\n\r\n")
        status_line, *lines = head.decode().lower().split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines if ": " in line)
        if headers.get("transfer-encoding") == "chunked":
            await reader.readuntil(b"0\r\n\r\n")
        else:
            await reader.readexactly(int(headers.get("content-length", 0)))

        if headers.get("connection") == "close":
            self.close()
        return int(status_line.split()[1])


class Traffic:
    """The quiet customers and the noisy one, through a calm period and an incident."""

    def __init__(self, port: int, incident: Incident) -> None:
        self.lags_s: list[float] = []  # how late each arrival was sent
        self._port = port
        self._incident = incident
        self._background = incident.background
        self._random = Random(1)
        self._begins_at = 0.0
        self._responses: list[Response] = []
        self._noisy: list[asyncio.Task[None]] = []

    async def run(self, *, at_start: Callable[[], Coroutine[Any, Any, None]] | None = None) -> list[Response]:
        """Send everything. Requests of the noisy customer that are still open shortly after the end are left out.

        ``at_start`` runs when the incident begins.
        """
        background = self._background
        await self._wait_for_server()
        self._begins_at = time.monotonic() + background.calm_s

        incident = self._incident
        if at_start is not None:
            self._start(self._run_at_start(at_start))
        self._start(self._send_calmly())
        for _ in range(incident.connections):
            self._start(self._send_in_a_loop())
        if incident.per_s:
            self._start(self._send_events())
        if incident.burst:
            self._start(self._send_bursts())

        async with asyncio.TaskGroup() as quiet:
            async for _ in self._arrivals(background.quiet_per_s, -background.calm_s, background.lasts_s):
                customer = f"quiet-{self._random.randrange(background.quiet_customers)}"
                quiet.create_task(self._send_once(customer, "/items", background.usual_s))

        done, _ = await asyncio.wait(self._noisy, timeout=min(_MAX_DRAIN_S, 1.3 * incident.work_s))
        # A sender that broke must not pass for an incident that was contained.
        for task in done:
            task.result()
        return self._responses

    def _now(self) -> float:
        return time.monotonic() - self._begins_at

    def _start(self, sender: Coroutine[Any, Any, None]) -> None:
        self._noisy.append(asyncio.create_task(sender))

    async def _wait_for_server(self) -> None:
        deadline = time.monotonic() + _START_TIMEOUT_S
        while time.monotonic() < deadline:
            with closing(_Connection(self._port)) as connection:
                status = await asyncio.wait_for(connection.get("first", "/items?s=0"), _START_TIMEOUT_S)
            if status == HTTPStatus.OK:
                return
            await asyncio.sleep(0.1)
        raise TimeoutError("the server has not started: check that its worker class is installed")

    async def _arrivals(self, per_s: int, begin: int, end: int) -> AsyncIterator[None]:
        """Yield at random times, which are the same in every trial."""
        gaps = Random(float(per_s + begin))
        at = begin + gaps.expovariate(per_s)
        while at < end:
            # Even a sleep of no time takes a turn of the event loop, so a late sender would never catch up.
            if at > self._now():
                await asyncio.sleep(at - self._now())
            self.lags_s.append(self._now() - at)
            yield
            at += gaps.expovariate(per_s)

    async def _run_at_start(self, action: Callable[[], Coroutine[Any, Any, None]]) -> None:
        await asyncio.sleep(-self._now())
        await action()

    async def _send_calmly(self) -> None:
        background = self._background
        end = background.lasts_s if background.noisy_goes_on else 0
        async for _ in self._arrivals(background.noisy_per_s, -background.calm_s, end):
            self._start(self._send_once(NOISY, "/items", background.usual_s))

    async def _send_events(self) -> None:
        incident = self._incident
        async for _ in self._arrivals(incident.per_s, 0, self._background.lasts_s):
            self._start(self._send_once(NOISY, incident.path, incident.work_s, _EVENT_PATIENCE_S))

    async def _send_bursts(self) -> None:
        incident = self._incident
        for at in range(0, self._background.lasts_s, incident.burst_every_s):
            await asyncio.sleep(at - self._now())
            for _ in range(incident.burst):
                self._start(self._send_once(NOISY, incident.path, incident.work_s, incident.patience_s))

    async def _send_in_a_loop(self) -> None:
        incident = self._incident
        await asyncio.sleep(self._background.calm_s + self._random.uniform(0.0, 0.1))
        with closing(_Connection(self._port)) as connection:
            while self._now() < self._background.lasts_s:
                status = await self._send(connection, NOISY, incident.path, incident.work_s, incident.patience_s)
                if status != HTTPStatus.OK:
                    await asyncio.sleep(incident.pause_s * self._random.uniform(0.5, 1.5))

    async def _send_once(self, customer: str, path: str, mean_s: float, patience_s: float = _PATIENCE_S) -> None:
        with closing(_Connection(self._port)) as connection:
            await self._send(connection, customer, path, mean_s, patience_s)

    async def _send(self, connection: _Connection, customer: str, path: str, mean_s: float, patience_s: float) -> int:
        work_s = mean_s * self._random.uniform(0.7, 1.3)
        sent_at = self._now()
        try:
            async with asyncio.timeout(patience_s + work_s):
                status = await connection.get(customer, f"{path}?s={work_s:.4f}")
        except TimeoutError:
            status = NO_RESPONSE
            connection.close()

        self._responses.append(Response(customer, sent_at, self._now() - sent_at, status, work_s))
        return status
