"""An API with a limit of its own, as strict as it says, in a process of its own: it notes when each call arrived.

    with LimitedAPI(rps=200, tolerance_s=0.01) as api:
        ...  # GET api.url
    api.arrivals, api.refused

GCRA, by the time at which the request's last byte arrived; nothing but a header is answered, so it is never what is
slow. With ``takes_s`` a call is under way for this long.
"""

import asyncio
import gc
import json
import socket
import struct
import sys
import time
from collections import Counter
from contextlib import suppress
from typing import Any

from .api_process import ApiProcess

__all__ = ["Limit", "LimitedAPI", "serve"]

_END = b"\r\n\r\n"
_SO_TIMESTAMP = 29  # of Linux


class LimitedAPI(ApiProcess):
    """Starts the API and, when the block ends, asks it what it saw. Without ``rps`` it refuses nobody.

    ``callers`` counts by User-Agent, ``most`` is how many calls were under way at once, ``busy`` how many on average.
    """

    def __init__(self, *, rps: float = 0.0, tolerance_s: float = 0.0, takes_s: float = 0.0) -> None:
        super().__init__(rps=rps, tolerance_s=tolerance_s, takes_s=takes_s)
        self.arrivals: list[float] = []
        self.refused = self.most = 0
        self.busy = 0.0
        self.callers: dict[str, int] = {}
        self._rps = rps

    def used(self, *, ignore_last: int = 0) -> float:
        """Return the share of the rate that was used between the first call and the last one that counts."""
        arrivals = self.arrivals[: len(self.arrivals) - ignore_last]
        return (len(arrivals) - 1) / (arrivals[-1] - arrivals[0]) / self._rps


class _Connection:
    def __init__(self, listener: socket.socket, limit: Limit) -> None:
        self._socket, _ = listener.accept()
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._limit = limit
        self._loop = asyncio.get_running_loop()
        self._read = b""
        self._loop.add_reader(self._socket, self._receive)

    def _receive(self) -> None:
        data = b""
        stamps = []
        with suppress(ConnectionError):
            data, stamps, *_ = self._socket.recvmsg(65536, 64)
        if not data:
            self._loop.remove_reader(self._socket)
            self._socket.close()
        # The kernel's time of arrival: if this process is held up, calls that came apart would look like a burst.
        seconds, microseconds = struct.unpack("ll", stamps[0][2]) if stamps else (time.time(), 0)
        self._read += data
        while _END in self._read:
            head, _, self._read = self._read.partition(_END)
            caller = head.partition(self._limit.caller_prefix)[2].partition(b"\r\n")[0].decode()
            status = b"200 OK" if self._limit.serves(seconds + microseconds / 1e6, caller) else b"429 Too Many Requests"
            answer = b"HTTP/1.1 " + status + b"\r\nContent-Length: 2\r\nContent-Type: text/plain\r\n\r\nok"
            self._limit.enter(1)
            self._loop.call_later(self._limit.takes_s, self._end, answer)

    def _end(self, answer: bytes) -> None:
        self._limit.enter(-1)
        with suppress(OSError):  # the caller was killed
            self._socket.sendall(answer)


class Limit:
    """A rate limit, and the calls that it has seen."""

    caller_prefix = b"User-Agent: "  # what stands before the caller's name in a request

    def __init__(self, rps: float, tolerance_s: float, takes_s: float) -> None:
        self.interval = 1 / rps if rps else 0.0
        self.tolerance = tolerance_s
        self.due = 0.0
        self.takes_s = takes_s
        self.refused = self.under_way = self.most = 0
        self.arrivals: list[float] = []
        self.callers: Counter[str] = Counter()
        self._spent = 0.0
        self._changed_at = 0.0

    def enter(self, calls: int) -> None:
        """Note that a call has begun, or ended (-1)."""
        now = time.time()
        self._spent += self.under_way * (now - self._changed_at)
        self._changed_at = now
        self.under_way += calls
        self.most = max(self.most, self.under_way)

    def report(self) -> dict[str, Any]:
        """Return what was seen."""
        span = self._changed_at - self.arrivals[0] if self.arrivals else 0.0
        return {
            "arrivals": self.arrivals,
            "refused": self.refused,
            "callers": self.callers,
            "most": self.most,
            "busy": self._spent / span if span > 0 else 0.0,
        }

    def serves(self, now: float, caller: str) -> bool:
        """Tell whether a call is served."""
        if now < self.due - self.tolerance:
            self.refused += 1
            return False
        self.due = max(self.due, now) + self.interval
        self.arrivals.append(now)
        self.callers[caller] += 1
        return True


async def serve(limit: Limit) -> None:
    """Be the process of an ``ApiProcess``."""
    loop = asyncio.get_running_loop()
    listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
    if sys.platform == "linux":
        listener.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMP, 1)  # its connections inherit this
    loop.add_reader(listener, _Connection, listener, limit)
    print(listener.getsockname()[1], flush=True)
    gc.freeze()
    await loop.run_in_executor(None, sys.stdin.read, 1)
    print(json.dumps(limit.report()))


if __name__ == "__main__":
    asyncio.run(serve(Limit(**json.loads(sys.argv[1]))))
