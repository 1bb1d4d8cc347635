"""Servers that break HTTP on purpose: raw sockets on loopback, and whatever bytes a test wants to come from them."""

import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress

__all__ = ["MalformedServer", "Responder", "malformed_server", "raw_response", "sends"]


class MalformedServer:
    """A server that sends raw bytes. ``requests`` has the head and body of each request that it has read."""

    def __init__(self, host: str) -> None:
        self.requests: list[bytes] = []
        self.connections = 0
        self._stopped = threading.Event()
        self._listener = socket.create_server((host, 0), backlog=128)
        self.port: int = self._listener.getsockname()[1]
        self.url = f"http://{host}:{self.port}/"
        self._sockets: list[socket.socket] = []

    def pause(self, seconds: float) -> bool:
        """Wait; return whether the test goes on."""
        return not self._stopped.wait(seconds)

    def run(self, respond: Responder, *, responds_early: bool, keep_alive: bool) -> None:
        """Serve until ``stop``. With ``responds_early``, respond without reading the request."""
        threads = []
        with suppress(OSError):
            while True:
                connection = self._listener.accept()[0]
                self.connections += 1
                self._sockets.append(connection)
                threads.append(
                    threading.Thread(target=self._serve, args=(connection, respond, responds_early, keep_alive))
                )
                threads[-1].start()
        for thread in threads:
            thread.join()

    def stop(self) -> None:
        """End all connections."""
        self._stopped.set()
        for each in (self._listener, *self._sockets):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _serve(self, connection: socket.socket, respond: Responder, responds_early: bool, keep_alive: bool) -> None:
        with suppress(OSError), connection:
            while responds_early or self._read(connection):
                for piece in respond(self):
                    connection.sendall(piece)
                if not keep_alive:
                    return

    def _read(self, connection: socket.socket) -> bool:
        """Read one request; return whether there was one."""
        received = b""
        while b"\r\n\r\n" not in received:
            piece = connection.recv(65_536)
            if not piece:
                return False
            received += piece
        head, _, body = received.partition(b"\r\n\r\n")
        sizes = [line[15:] for line in head.lower().split(b"\r\n") if line.startswith(b"content-length:")]
        while len(body) < (int(sizes[0]) if sizes else 0):
            body += connection.recv(65_536)
        self.requests.append(head + b"\r\n\r\n" + body)
        return True


Responder = Callable[[MalformedServer], Iterable[bytes]]
"""What a server does with a connection: the pieces that it sends, after which it closes."""


def sends(*pieces: bytes) -> Responder:
    """Send these pieces."""
    return lambda _: pieces


def raw_response(*lines: str | bytes, body: bytes = b"", status: str = "200 OK") -> bytes:
    """Return a response with these header lines, and no others."""
    raw = [line if isinstance(line, bytes) else line.encode("latin-1") for line in lines]
    return b"\r\n".join([f"HTTP/1.1 {status}".encode(), *raw, b"", body])


@contextmanager
def malformed_server(
    respond: Responder, *, host: str = "127.0.0.1", responds_early: bool = False, keep_alive: bool = False
) -> Iterator[MalformedServer]:
    """Run such a server until the block ends."""
    server = MalformedServer(host)
    thread = threading.Thread(
        target=server.run, args=(respond,), kwargs={"responds_early": responds_early, "keep_alive": keep_alive}
    )
    thread.start()
    try:
        yield server
    finally:
        server.stop()
        thread.join()
