"""A TCP proxy for tests, which can delay, drop or refuse all traffic.

It runs an event loop in its own thread, so it works with any test, sync or async. A new mode or latency is in effect
when the call that sets it returns, on open connections too.
"""

import asyncio
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from typing import Final, Literal

from .certificates import Certificate
from .endpoint import LOOPBACK, ServerError, candidate_ports

_CHUNK: Final = 65_536
# When a connection has this many delayed chunks (16 MiB), the proxy stops reading from the server.
_MAX_DELAYED_CHUNKS: Final = 256
_APPLY_TIMEOUT_S: Final = 5.0
_TURNS_TO_SET_UP: Final = 4  # of the event loop, until an accepted connection has reached ``_accept`` and is closed
_BACKLOG: Final = 1_024

_Mode = Literal["pass", "drop", "refuse"]


class _ProxiedConnection:
    """A client's connection and, once it is open, the one to the server. ``task`` copies the data between them."""

    def __init__(self, client: asyncio.StreamWriter) -> None:
        self.sides = [client]
        self.has_dropped_data = False
        self.task: asyncio.Task[None]

    def cut(self) -> None:
        for side in self.sides:
            side.transport.abort()
        self.task.cancel()


class Proxy:
    """A proxy on loopback, for one ``with`` block: ``with Proxy(host, port) as proxy: connect(*proxy.address)``.

    ``latency_s`` delays everything that the server sends, to the millisecond, without limiting the throughput.
    ``bytes_in`` and ``bytes_out`` count the bytes to and from the server. With a ``certificate``, clients use TLS, and
    the connection to the server stays plain. Raises ``ServerError``.
    """

    def __init__(self, host: str, port: int, *, latency_s: float = 0.0, certificate: Certificate | None = None) -> None:
        self.bytes_in = 0
        self.bytes_out = 0
        self._server_address = host, port
        self._tls = None if certificate is None else certificate.context()
        self._port = 0
        self._latency_s = latency_s
        self._mode: _Mode = "pass"
        self._connections: set[_ProxiedConnection] = set()
        self._listening: asyncio.Server | None = None
        self._loop: asyncio.AbstractEventLoop
        self._stopping: asyncio.Event
        # This future completes at each ``_apply``, so that delayed data notices a new latency.
        self._changed: asyncio.Future[None]
        self._thread: threading.Thread

    def __enter__(self) -> Proxy:
        started: Future[None] = Future()
        serving = self._serve(started)
        self._thread = threading.Thread(target=asyncio.run, args=(serving,), name="ezthrottle-proxy", daemon=True)
        self._thread.start()
        try:
            started.result()
        except Exception:  # the thread has ended with this error
            self._thread.join()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join()

    @property
    def address(self) -> tuple[str, int]:
        """The host and the port that it listens on."""
        return LOOPBACK, self._port

    @property
    def latency_s(self) -> float:
        """The delay of everything that the server sends."""
        return self._latency_s

    @latency_s.setter
    def latency_s(self, seconds: float) -> None:
        self._apply(lambda: setattr(self, "_latency_s", seconds))

    def pass_through(self) -> None:
        """Forward all traffic again, as at the start. Connections that lost data in ``black_hole`` are closed."""
        self._apply(lambda: self._set_mode("pass"), listen=True)

    def black_hole(self) -> None:
        """Drop all data, in both directions. Connections stay open, and new ones are accepted."""
        self._apply(lambda: self._set_mode("drop"), listen=True)

    def refuse(self) -> None:
        """Close all connections and refuse new ones, as if no server ran there."""
        self._apply(lambda: self._set_mode("refuse"))

    def cut(self) -> None:
        """Close all connections at once. New ones are accepted as before."""
        self._apply(self._cut)

    def _apply(self, change: Callable[[], None], *, listen: bool = False) -> None:
        async def apply() -> None:
            change()
            if listen:
                await self._listen([self._port])
            elif self._mode == "refuse":
                await self._stop_listening()
            self._changed.set_result(None)
            self._changed = self._loop.create_future()

        asyncio.run_coroutine_threadsafe(apply(), self._loop).result(_APPLY_TIMEOUT_S)

    # -- everything below runs in the proxy's own thread -------------------------------------------------------------

    async def _serve(self, started: Future[None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._stopping = asyncio.Event()
        self._changed = self._loop.create_future()
        try:
            await self._listen(candidate_ports())
        except Exception as error:  # ``__enter__`` raises it
            started.set_exception(error)
            return
        started.set_result(None)

        await self._stopping.wait()
        self._set_mode("refuse")
        await self._stop_listening()
        if self._connections:
            await asyncio.wait([connection.task for connection in self._connections])

    async def _listen(self, ports: Iterable[int]) -> None:
        if self._listening is not None:
            return
        for port in ports:
            # If the port is taken, try the next one.
            with suppress(OSError):
                self._listening = await asyncio.start_server(
                    self._accept, LOOPBACK, port, ssl=self._tls, backlog=_BACKLOG
                )
                self._port = port
                return
        raise ServerError("the proxy found no free port on loopback: end other programs that listen there")

    async def _stop_listening(self) -> None:
        listening = self._listening
        if listening is None:
            return
        self._listening = None

        # asyncio leaks a connection that it has accepted but not set up when its server is closed.
        if isinstance(self._loop, asyncio.SelectorEventLoop):
            for listener in listening.sockets:
                self._loop.remove_reader(listener)
        for _ in range(_TURNS_TO_SET_UP):
            await asyncio.sleep(0)
        listening.close()

    def _set_mode(self, mode: _Mode) -> None:
        self._mode = mode
        for connection in self._connections:
            if mode == "refuse" or (mode == "pass" and connection.has_dropped_data):
                connection.cut()

    def _cut(self) -> None:
        for connection in self._connections:
            connection.cut()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._mode == "refuse":
            # The connection arrived just before the listener was closed.
            writer.transport.abort()
            return

        connection = _ProxiedConnection(writer)
        connection.task = self._loop.create_task(self._handle(connection, reader))
        self._connections.add(connection)
        connection.task.add_done_callback(lambda _: self._connections.discard(connection))

    async def _handle(self, connection: _ProxiedConnection, reader: asyncio.StreamReader) -> None:
        try:
            await self._forward(connection, reader)
        except* OSError:
            # One side has closed its connection, and the other one is closed below.
            pass
        finally:
            for side in connection.sides:
                side.close()

        for side in connection.sides:
            with suppress(OSError):
                await side.wait_closed()

    async def _forward(self, connection: _ProxiedConnection, reader: asyncio.StreamReader) -> None:
        if self._drops(connection):
            while await reader.read(_CHUNK):
                pass
            return

        replies, server = await asyncio.open_connection(*self._server_address)
        connection.sides.append(server)
        delayed: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(_MAX_DELAYED_CHUNKS)
        async with asyncio.TaskGroup() as tasks:
            collecting = tasks.create_task(self._read_server(replies, delayed))
            ends = [
                tasks.create_task(self._copy_to_server(connection, reader, server)),
                tasks.create_task(self._copy_to_client(connection, delayed, connection.sides[0])),
            ]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            for task in (collecting, *ends):
                task.cancel()

    async def _copy_to_server(
        self, connection: _ProxiedConnection, reader: asyncio.StreamReader, server: asyncio.StreamWriter
    ) -> None:
        while data := await reader.read(_CHUNK):
            if self._drops(connection):
                continue
            self.bytes_in += len(data)
            server.write(data)
            await server.drain()

    async def _read_server(self, replies: asyncio.StreamReader, delayed: asyncio.Queue[tuple[float, bytes]]) -> None:
        while True:
            try:
                data = await replies.read(_CHUNK)
            except OSError:
                # Treat a reset as the end of the stream, so that the delayed data is still delivered.
                data = b""
            await delayed.put((self._loop.time(), data))
            if not data:
                return

    async def _copy_to_client(
        self, connection: _ProxiedConnection, delayed: asyncio.Queue[tuple[float, bytes]], client: asyncio.StreamWriter
    ) -> None:
        while True:
            arrived, data = await delayed.get()
            while (left_s := arrived + self._latency_s - self._loop.time()) > 0:
                await asyncio.wait([self._changed], timeout=left_s)
            if self._drops(connection):
                continue
            if not data:
                return
            self.bytes_out += len(data)
            client.write(data)
            await client.drain()

    def _drops(self, connection: _ProxiedConnection) -> bool:
        if self._mode == "drop":
            connection.has_dropped_data = True
        return self._mode == "drop"
