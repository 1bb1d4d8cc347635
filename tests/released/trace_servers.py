"""Servers for the differential test (``trace_script.py``), in which nothing happens until the script says so.

One request runs at a time, until its handler pauses or the middleware makes it wait. All waits are in the script's
time. So the order of all events follows from the seed, however busy the machine is.
"""

from __future__ import annotations

import asyncio
import selectors
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from contextvars import ContextVar
from io import BytesIO, StringIO
from math import inf
from typing import Any, Final
from unittest.mock import patch

from tests.released.trace_scenarios import Plan

__all__ = ["VISIT", "AsgiServer", "HandlerError", "Visit", "WsgiServer"]

VISIT: Final[ContextVar[Visit]] = ContextVar("visit")

_QUOTA_HEADERS: Final = ("ratelimit", "x-ratelimit", "retry-after")
_STUCK_S: Final = 20.0
_RealLock: Final = threading.Lock


class HandlerError(Exception):
    """What a handler raises on purpose."""


class Visit:
    """A request in a server. ``write`` adds a line to the trace."""

    def __init__(self, number: int, plan: Plan, write: Callable[[str], None]) -> None:
        self.number = number
        self.plan = plan
        self.has_begun = False  # its handler
        self.is_paused = False  # its handler waits for the script
        self.is_over = False
        self.pause: Callable[[], Any] = lambda: None  # set by the server; in an event loop, await the result
        self._write = write

    def note(self, text: str) -> None:
        self._write(f"#{self.number} {text}")

    def note_response(self, status: int, headers: Iterable[tuple[str, str]]) -> None:
        lowered = [(name.lower(), value) for name, value in headers]
        shown = [f"{name}: {value}" for name, value in sorted(lowered) if name.startswith(_QUOTA_HEADERS)]
        self.note(" | ".join([f"gets {status}", *shown]))

    def end(self, error: BaseException | None) -> None:
        self.is_over = True
        self.note("ends" if error is None else f"ends with {type(error).__name__}")


class _Loop(asyncio.SelectorEventLoop):
    """``run_forever`` returns as soon as all tasks wait."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        selector = selectors.DefaultSelector()
        selector.select = self._stop_if_idle
        super().__init__(selector)

    def _stop_if_idle(self, timeout: float | None) -> list[Any]:
        if timeout != 0:
            self.stop()
        return []

    def time(self) -> float:
        return self._clock()


class AsgiServer:
    """Runs each request in a task."""

    def __init__(self, app: Any, clock: Callable[[], float]) -> None:
        self._app = app
        self._loop = _Loop(clock)
        self._tasks: list[asyncio.Task[None]] = []
        self._pauses: dict[Visit, asyncio.Future[None]] = {}

    @contextmanager
    def running(self) -> Iterator[None]:
        """Finish all work in threads before the loop goes on. Django has some for each request."""
        real_submit = ThreadPoolExecutor.submit

        def submit(*arguments: Any) -> Any:
            future = real_submit(*arguments)
            wait([future], _STUCK_S)
            return future

        with patch.object(ThreadPoolExecutor, "submit", submit), closing(self._loop):
            yield

    def start(self, visit: Visit) -> None:
        self._tasks.append(self._loop.create_task(self._serve(visit)))

    def resume(self, visit: Visit) -> None:
        visit.is_paused = False
        self._pauses.pop(visit).set_result(None)

    def run_until_idle(self) -> None:
        self._loop.run_forever()

    async def _serve(self, visit: Visit) -> None:
        plan = visit.plan
        unread = [{"type": "http.request", "body": b""}]

        def pause() -> asyncio.Future[None]:
            visit.is_paused = True
            self._pauses[visit] = self._loop.create_future()
            return self._pauses[visit]

        async def receive() -> Any:
            return unread.pop() if unread else await self._loop.create_future()

        async def send(message: Any) -> None:
            if message["type"] == "http.response.start":
                headers = [(name.decode(), value.decode()) for name, value in message["headers"]]
                visit.note_response(message["status"], headers)
            elif message.get("more_body") and plan.ending == "abandoned stream":
                raise ConnectionResetError

        scope = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.4"},
            "method": plan.method,
            "path": plan.path,
            "root_path": "",
            "query_string": b"",
            "headers": [] if plan.key is None else [(b"x-api-key", plan.key.encode())],
            "client": (plan.address, 1),
        }
        visit.pause = pause
        VISIT.set(visit)
        try:
            await self._app(scope, receive, send)
        except Exception as error:  # the trace shows it
            visit.end(error)
        else:
            visit.end(None)


class _RequestThread(threading.Thread):
    """Runs only during ``take_turn``, while the thread that has called that waits."""

    def __init__(self, work: Callable[[], None], clock: Callable[[], float]) -> None:
        super().__init__(daemon=True)
        self.is_ready: Callable[[], bool] = lambda: True
        self.is_done = False
        self._work = work
        self._clock = clock
        self._has_turn = _RealLock()
        self._has_turn.acquire()
        self._turn_is_over = _RealLock()
        self._turn_is_over.acquire()

    def run(self) -> None:
        self._has_turn.acquire()
        self._work()
        self.is_done = True
        self._turn_is_over.release()

    def take_turn(self) -> None:
        self._has_turn.release()
        if not self._turn_is_over.acquire(timeout=_STUCK_S):
            raise TimeoutError("a request waits in a way that WsgiServer.running does not replace")

    def wait_until(self, condition: Callable[[], bool], timeout_s: float = inf) -> None:
        # No wait is over at once, or a thread that polls would keep the clock from moving.
        deadline = self._clock() + max(timeout_s, 1e-6)
        self.is_ready = lambda: condition() or self._clock() >= deadline
        self._turn_is_over.release()
        self._has_turn.acquire()


class _Lock:
    """A ``threading.Lock``. A request that waits for it with a timeout, as for a slot, ends its turn."""

    def __init__(self) -> None:
        self._lock = _RealLock()
        self.release = self._lock.release
        self.locked = self._lock.locked

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        # A thread that is starting takes locks too, and must not call ``current_thread`` yet.
        thread = None if timeout < 0 else threading.current_thread()
        if not isinstance(thread, _RequestThread):
            return self._lock.acquire(blocking, timeout)
        if self.locked():
            thread.wait_until(lambda: not self.locked(), timeout)
        return self._lock.acquire(blocking=False)

    __enter__ = acquire

    def __exit__(self, *error: object) -> None:
        self.release()


class WsgiServer:
    """Runs each request in a thread."""

    def __init__(self, app: Any, clock: Callable[[], float]) -> None:
        self._app = app
        self._clock = clock
        self._threads: list[_RequestThread] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        """Replace the two ways in which the middleware waits in a thread."""
        real_sleep = time.sleep

        def sleep(seconds: float) -> None:
            thread = threading.current_thread()
            if isinstance(thread, _RequestThread):
                thread.wait_until(lambda: False, seconds)
            else:
                real_sleep(seconds)

        with patch("time.sleep", sleep), patch("threading.Lock", _Lock):
            yield

    def start(self, visit: Visit) -> None:
        thread = _RequestThread(lambda: self._serve(visit), self._clock)

        def pause() -> None:
            visit.is_paused = True
            thread.wait_until(lambda: not visit.is_paused)

        visit.pause = pause
        self._threads.append(thread)
        thread.start()

    def resume(self, visit: Visit) -> None:
        visit.is_paused = False

    def run_until_idle(self) -> None:
        while ready := [thread for thread in self._threads if thread.is_ready()]:
            ready[0].take_turn()
            self._threads = [thread for thread in self._threads if not thread.is_done]

    def _serve(self, visit: Visit) -> None:
        VISIT.set(visit)
        try:
            self._call_app(visit)
        except Exception as error:  # the trace shows it
            visit.end(error)
        else:
            visit.end(None)

    def _call_app(self, visit: Visit) -> None:
        plan = visit.plan
        environ = {
            "REQUEST_METHOD": plan.method,
            "SCRIPT_NAME": "",
            "PATH_INFO": plan.path,
            "SERVER_NAME": "localhost",
            "SERVER_PORT": "80",
            "REMOTE_ADDR": plan.address,
            "wsgi.url_scheme": "http",
            "wsgi.input": BytesIO(),
            "wsgi.errors": StringIO(),
            "wsgi.multithread": True,
        }
        if plan.key is not None:
            environ["HTTP_X_API_KEY"] = plan.key

        def start_response(status: str, headers: list[tuple[str, str]], *error: object) -> None:
            visit.note_response(int(status[:3]), headers)

        chunks = self._app(environ, start_response)
        try:
            for _ in chunks:
                if plan.ending == "abandoned stream":
                    break
        finally:
            if hasattr(chunks, "close"):
                chunks.close()
