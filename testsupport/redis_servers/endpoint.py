"""The address of a Redis server, and a way to send it one command (RESP) without a client library.

Each command has its own connection and timeout, so commands are safe from any thread and after a fork.
"""

import secrets
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from io import BufferedRWPair
from typing import Final
from urllib.parse import parse_qs, unquote, urlsplit

LOOPBACK: Final = "127.0.0.1"
Reply = str | int | list["Reply"] | None

_TIMEOUT_S: Final = 2.0
_MAX_PORTS_TRIED: Final = 50
# Below the ephemeral ports of Linux and macOS. Otherwise a client that keeps reconnecting to a dead server could get
# that server's port as its source port, connect to itself, and block the restart. A Redis Cluster node also listens
# on its port + 10,000, which is below them too.
_PORTS: Final = range(10_000, 20_000)
_POLL_INTERVAL_S: Final = 0.005


class ServerError(Exception):
    """A test server does not exist, does not start, does not respond, or is not ours to flush or stop."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A server's address and credentials. The password is not in the repr."""

    host: str
    port: int
    username: str | None = None
    password: str | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = field(default=None, repr=False)

    @classmethod
    def parse(cls, url: str) -> Endpoint:
        """Read ``redis://`` or ``rediss://`` (with ``ssl_ca_certs=`` where needed). Raises ``ServerError``."""
        try:
            parts = urlsplit(url)
            port = parts.port or 6379
        except ValueError:
            raise ServerError("the server's URL is invalid: it must look like redis://HOST:PORT/0") from None
        if parts.scheme not in ("redis", "rediss") or not parts.hostname:
            raise ServerError("the server's URL must begin with redis://HOST or rediss://HOST")

        ca_file = parse_qs(parts.query).get("ssl_ca_certs", [None])[0]
        try:
            tls = ssl.create_default_context(cafile=ca_file) if parts.scheme == "rediss" else None
        except OSError:
            raise ServerError("the file with certificates in the server's URL (ssl_ca_certs) cannot be read") from None

        return cls(
            host=parts.hostname,
            port=port,
            username=unquote(parts.username) if parts.username else None,
            password=unquote(parts.password) if parts.password else None,
            tls=tls,
        )

    @property
    def address(self) -> tuple[str, int]:
        return self.host, self.port

    def ask(self, *words: str, timeout_s: float = _TIMEOUT_S) -> Reply:
        """Send one command and return its reply. Raises ``ServerError`` on a timeout or an error reply."""
        try:
            with socket.create_connection(self.address, timeout_s) as plain:
                connection = plain if self.tls is None else self.tls.wrap_socket(plain, server_hostname=self.host)
                with connection, connection.makefile("rwb") as stream:
                    if self.password is not None:
                        credentials = [self.username, self.password] if self.username else [self.password]
                        _execute(stream, "AUTH", *credentials)
                    return _execute(stream, *words)
        except (OSError, ValueError) as error:
            raise ServerError(f"no answer from {self.host}:{self.port}: {type(error).__name__}") from None

    def info(self, section: str, *, timeout_s: float = _TIMEOUT_S) -> dict[str, str]:
        """Return one section of INFO. Raises ``ServerError``."""
        fields = {}
        for line in str(self.ask("INFO", section, timeout_s=timeout_s)).splitlines():
            name, colon, value = line.partition(":")
            if colon:
                fields[name] = value
        return fields


def candidate_ports() -> Iterator[int]:
    """Return random ports to try: only binding a port shows whether it is free."""
    # Not `random`: tests that seed it alike, in several processes at once, would all try the same ports.
    return (_PORTS[secrets.randbelow(len(_PORTS))] for _ in range(_MAX_PORTS_TRIED))


def wait_until(condition: Callable[[], bool], *, message: str, timeout_s: float = 20.0) -> None:
    """Poll until the condition is true. Raises ``ServerError`` with ``message`` on a timeout."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise ServerError(message)
        time.sleep(_POLL_INTERVAL_S)


def _execute(stream: BufferedRWPair, *words: str) -> Reply:
    encoded = [word.encode() for word in words]
    header = b"*%d\r\n" % len(encoded)
    body = b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in encoded)
    stream.write(header + body)
    stream.flush()
    return _read(stream)


def _read(stream: BufferedRWPair) -> Reply:
    line = stream.readline()
    if not line.endswith(b"\r\n"):
        raise ConnectionError("the server closed the connection")

    kind = line[:1]
    rest = line[1:-2].decode(errors="replace")
    match kind:
        case b"+":
            return rest
        case b"-":
            raise ServerError(f"the server answered: {rest[:200]}")
        case b":":
            return int(rest)
        case b"$" | b"*" if rest == "-1":
            return None
        case b"$":
            with_line_end = stream.read(int(rest) + 2)
            return with_line_end[:-2].decode(errors="replace")
        case b"*":
            return [_read(stream) for _ in range(int(rest))]
        case _:
            raise ValueError(kind)
