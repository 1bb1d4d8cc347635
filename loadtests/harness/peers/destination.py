"""An API that costs next to nothing, so that who calls it is what is measured: a bare protocol in its own process.

``Destination`` starts it; ``python -m loadtests.harness.peers.destination`` is it, and prints its port.
"""

import asyncio
import subprocess
import sys
from contextlib import suppress
from types import TracebackType
from typing import Any
from urllib.request import urlopen

__all__ = ["Destination"]

_END = b"\r\n\r\n"
_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: %d\r\n\r\n%s"
_OK = _HEAD % (2, b"ok")


class Destination:
    """The server, until the block ends."""

    def __enter__(self) -> Destination:
        command = [sys.executable, "-m", __name__]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout is not None
        self.url = f"http://127.0.0.1:{int(self._process.stdout.readline())}"
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        with self._process:
            self._process.kill()

    @property
    def calls(self) -> int:
        """The calls that it has answered so far."""
        with urlopen(f"{self.url}/calls") as answer:
            return int(answer.read())


class _Answering(asyncio.Protocol):
    calls = 0

    def connection_made(self, transport: Any) -> None:  # uvloop's are no asyncio.Transport
        self._transport = transport
        self._read = b""

    def data_received(self, data: bytes) -> None:
        self._read += data
        while _END in self._read:
            request, _, self._read = self._read.partition(_END)
            if request.startswith(b"GET /calls"):
                calls = b"%d" % _Answering.calls
                self._transport.write(_HEAD % (len(calls), calls))
            else:
                _Answering.calls += 1
                self._transport.write(_OK)


async def _serve() -> None:
    loop = asyncio.get_running_loop()
    server = await loop.create_server(_Answering, "127.0.0.1", 0, backlog=1024)
    print(server.sockets[0].getsockname()[1], flush=True)
    await loop.run_in_executor(None, sys.stdin.read)  # its end tells that nobody is left who could call


if __name__ == "__main__":
    with suppress(ImportError):
        import uvloop

        uvloop.install()
    asyncio.run(_serve())
