"""The interface of an HTTP call, ``send(request) -> answer``, so that another HTTP client can replace ours."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol
from urllib.parse import urlsplit

__all__ = ["TOO_LATE", "Answer", "Failure", "Request", "TooLateError", "Transport"]


@dataclass(frozen=True, slots=True)
class Failure:
    """Why there is no answer. ``made``: the call may have reached the destination; ``final``: no other try can help."""

    reason: str
    made: bool = True
    final: bool = False


TOO_LATE: Final = Failure("too_late", made=False)
"""The outcome of a request that its ``before_send`` has stopped."""


class TooLateError(Exception):
    """Raised by a request's ``before_send``: it must not be sent any more."""


class Request(NamedTuple):
    """What is sent; ``timeout_s`` bounds all of it, redirects included.

    ``before_send`` is awaited when all is ready: it returns when the request may be sent, or raises ``TooLateError``.
    ``whole``: a redirect is only followed with the method and the body; one that asks for a GET is the answer.
    """

    method: str
    url: str
    headers: tuple[tuple[str, str], ...]
    body: bytes
    timeout_s: float
    proxy: str = ""  # what it goes through
    before_send: Callable[[], Awaitable[None]] | None = None
    whole: bool = False
    again_after_401: bool = False  # with new credentials

    def __repr__(self) -> str:  # headers, bodies and queries hold secrets
        return f"<Request {self.method} {urlsplit(self.url).hostname}>"


class Answer(NamedTuple):
    """What came back, whole."""

    status: int
    headers: tuple[tuple[str, str], ...]
    body: bytes

    def __repr__(self) -> str:
        return f"<Answer {self.status}, {len(self.body)} bytes>"


class Transport(Protocol):
    """Sends requests for an engine, from its event loop."""

    async def send(self, request: Request) -> Answer | Failure:
        """Return the answer, or the reason why there is no answer; raises only when it is cancelled."""

    async def close(self) -> None:
        """Close all connections."""
