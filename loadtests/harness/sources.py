"""Who sends: a flood that never stops, a customer on a fixed schedule, clients that read or send a byte per second.

Service times are drawn here, from a seed, and written into the requests. A customer sends the very same ones in every
trial of a round, so a ratio of two trials compares what was done to them and not which were drawn.
"""

import math
import random
import socket
from collections.abc import Callable, Sequence
from itertools import cycle
from typing import Final

from testsupport.load_generator import Connection, Generator, Response, header

__all__ = ["Flood", "Readers", "Senders", "Shown", "Steady", "Timed", "work"]

_DRAWN: Final = 4096  # requests, sent in turn
_MOST_OPEN: Final = 2000
_BYTE_EVERY_S: Final = 1.0
_TINY_BUFFER: Final = 1024
_LARGE: Final = 5_000_000  # bytes


def work(key: str, *, seed: int, mean_s: float = 0.01, sigma: float = 0.5) -> list[bytes]:
    """Return requests of a customer whose service times are lognormal with that mean."""
    draw = random.Random(f"{key} {seed}")
    mu = math.log(mean_s) - sigma * sigma / 2.0
    return [request(f"/work?{draw.lognormvariate(mu, sigma) * 1e6:.0f}", key) for _ in range(_DRAWN)]


class Flood:
    """Sends the next request as soon as one is answered, on many connections; a refused one waits its Retry-After."""

    def __init__(
        self, generator: Generator, requests: Sequence[bytes], *, connections: int, port: int | None = None
    ) -> None:
        self._generator = generator
        self._requests = cycle(requests)
        self.served = 0
        self.refused = 0
        self.lost_count = 0
        self._connections = [Connection(generator, self, port=port) for _ in range(connections)]
        for connection in self._connections:
            connection.send(next(self._requests))

    def reset(self) -> None:
        """Begin to count."""
        self.served = self.refused = 0

    def stop(self) -> None:
        """Go away, and leave what is on its way unanswered."""
        for connection in self._connections:
            connection.close()

    def on_response(self, connection: Connection, response: Response) -> None:
        """Count, and go on."""
        if response.status == 200:
            self.served += 1
            self.note(response)
            connection.send(next(self._requests))
        else:
            self.refused += 1
            pause_s = float(header(response.head, b"retry-after") or b"0")
            self._generator.at(response.at + pause_s, lambda: self._again(connection))

    def on_disconnect(self, connection: Connection) -> None:
        """Count it: no flood should lose its connections."""
        self.lost_count += 1

    def note(self, response: Response) -> None:
        """Look at a response; nothing is noted by default."""

    def _again(self, connection: Connection) -> None:
        if connection.socket.fileno() >= 0:
            connection.send(next(self._requests))


class Timed(Flood):
    """A flood that records the longest time that a request took, in ``longest_s``."""

    def __init__(self, generator: Generator, requests: Sequence[bytes], *, connections: int, port: int) -> None:
        self.longest_s = 0.0
        super().__init__(generator, requests, connections=connections, port=port)
        for connection in self._connections:
            connection.intended = generator.clock()

    def oldest(self) -> float:
        """Return when the oldest request without a response was sent; infinity if there is none."""
        return min((each.intended for each in self._connections if each.busy), default=math.inf)

    def stop(self) -> None:
        """Go away. A request without a response counts with its age."""
        self.longest_s = max(self.longest_s, self._generator.clock() - self.oldest())
        super().stop()

    def on_response(self, connection: Connection, response: Response) -> None:
        """Record the latency, count, and go on."""
        if response.status == 200:
            self.longest_s = max(self.longest_s, response.at - connection.intended)
        connection.intended = response.at
        super().on_response(connection, response)


class Shown(Flood):
    """A flood that writes down what rate it is shown: ``shown`` holds (when, requests per second)."""

    def __init__(self, generator: Generator, requests: Sequence[bytes], *, connections: int) -> None:
        self.shown: list[tuple[float, float]] = []
        super().__init__(generator, requests, connections=connections)

    def reset(self) -> None:
        """Begin to count."""
        super().reset()
        self.shown.clear()

    def note(self, response: Response) -> None:
        """Write down the header."""
        rps = header(response.head, b"x-ezthrottle-rps")
        self.shown.append((response.at, float(rps) if rps else math.nan))


class Steady:
    """Sends on a fixed schedule, whatever becomes of earlier requests (open loop).

    Latencies count from when a request *should* have been sent, so a stall is felt by all that fall into it. They are
    recorded for requests of the window that ``begin`` and ``end`` mark. The schedule starts ``after_s`` from now.
    """

    def __init__(
        self,
        generator: Generator,
        requests: Sequence[bytes],
        *,
        per_second: float,
        port: int | None = None,
        after_s: float = 0.0,
    ) -> None:
        self._generator = generator
        self._port = port
        self._requests = cycle(requests)
        self._interval_s = 1.0 / per_second
        self._idle: list[Connection] = []
        self._open: set[Connection] = set()
        self._from = math.inf
        self._to = math.inf
        self._due = 0
        self.latencies: list[float] = []
        self.refused = 0
        self.failed = 0
        self._start = generator.clock() + after_s + self._interval_s
        self._sent = 0
        generator.at(self._start, self._fire)

    def begin(self) -> None:
        """Record what is sent from now on."""
        self._from = self._generator.clock()

    def stop(self) -> None:
        """Send no more."""
        self._to = min(self._to, self._generator.clock())

    def end(self, *, timeout_s: float) -> None:
        """Send no more, and wait a while for what is on its way; what is still out then took at least that long."""
        self.stop()
        self._generator.run(timeout_s, until=lambda: len(self.latencies) + self.refused + self.failed >= self._due)
        now = self._generator.clock()
        self.latencies += [now - each.intended for each in self._open if each.busy and self._counts(each.intended)]
        for connection in self._open:
            connection.close()

    def on_response(self, connection: Connection, response: Response) -> None:
        """Record the latency."""
        self._idle.append(connection)
        if not self._counts(connection.intended):
            return
        if response.status == 200:
            self.latencies.append(response.at - connection.intended)
            self._generator.lags.append(response.at - self._generator.unread_since)
        elif response.status == 429:
            self.refused += 1
        else:
            self.failed += 1

    def on_disconnect(self, connection: Connection) -> None:
        """Count a request that got no response."""
        self._open.discard(connection)
        if connection in self._idle:
            self._idle.remove(connection)
        elif self._counts(connection.intended):
            self.failed += 1

    def _counts(self, intended: float) -> bool:
        return self._from <= intended < self._to

    def _fire(self) -> None:
        intended = self._start + self._sent * self._interval_s
        if intended >= self._to:
            return
        request = next(self._requests)
        self._sent += 1
        self._generator.at(self._start + self._sent * self._interval_s, self._fire)
        counts = self._counts(intended)
        self._due += counts
        if self._idle:
            connection = self._idle.pop()
        elif len(self._open) < _MOST_OPEN:
            connection = Connection(self._generator, self, port=self._port)
            self._open.add(connection)
        else:
            self.failed += counts
            return
        connection.intended = intended
        if counts:
            self._generator.lags.append(self._generator.clock() - intended)
        connection.send(request)


class Readers:
    """Clients that ask for a large body and read a byte of it per second; one that is closed asks again."""

    def __init__(self, generator: Generator, key: str, *, count: int) -> None:
        self._generator = generator
        self._key = key
        self._open: set[socket.socket] = set()
        self._going = True
        self.closed = 0
        for _ in range(count):
            self._connect()

    def stop(self) -> None:
        """Go away."""
        self._going = False
        for each in self._open:
            each.close()

    def begin(self) -> bytes:
        """Return what is sent first."""
        return request(f"/big?{_LARGE}", self._key)

    def go_on(self, client: socket.socket) -> bool:
        """Do the little that is done each second; return whether the connection is still of use."""
        return bool(client.recv(1))

    def _connect(self) -> None:
        if not self._going:
            return
        client = socket.socket()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _TINY_BUFFER)  # before connecting: it sets the window
        client.connect(("127.0.0.1", self._generator.port))
        client.setblocking(False)
        client.send(self.begin())
        self._open.add(client)
        self._later(lambda: self._go_on(client))

    def _go_on(self, client: socket.socket) -> None:
        if not self._going:
            return
        try:
            goes_on = self.go_on(client)
        except BlockingIOError:
            goes_on = True
        except OSError:
            goes_on = False
        if goes_on:
            self._later(lambda: self._go_on(client))
        else:
            self.closed += 1
            self._open.discard(client)
            client.close()
            self._later(self._connect)

    def _later(self, call: Callable[[], None]) -> None:
        self._generator.at(self._generator.clock() + _BYTE_EVERY_S, call)


class Senders(Readers):
    """Clients that send a byte per second of a large body; one that is answered or closed begins again."""

    def begin(self) -> bytes:
        """Return what is sent first."""
        return request("/upload", self._key, method="POST", length=_LARGE)

    def go_on(self, client: socket.socket) -> bool:
        """Send a byte, and look whether there is a response."""
        client.send(b"x")
        client.recv(1)
        return False


def request(target: str, key: str, *, method: str = "GET", length: int | None = None) -> bytes:
    """Return a request with this key, as it is sent; without its body, which has a ``length``."""
    body = "" if length is None else f"content-length: {length}\r\n"
    return f"{method} {target} HTTP/1.1\r\nhost: test\r\nx-api-key: {key}\r\n{body}\r\n".encode()
