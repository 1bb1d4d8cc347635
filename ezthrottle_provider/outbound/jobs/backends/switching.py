"""A backend that can be replaced by another while threads use it, and wait for its jobs."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from inspect import ismethod
from typing import Any

from ezthrottle_provider.outbound.jobs.engine.events import Listener

from .embedded import Embedded
from .remote import Remote
from .tracing import NO_TRACING, Tracing


class SwitchingBackend:
    """Stands in for the backend that ``open_first`` returns, and after ``switch`` for the one from ``open_next``.

    ``open_first`` gets the method ``switch``. ``open_next`` must not fail.
    """

    def __init__(self, open_first: Callable[[Callable[[], None]], Embedded], open_next: Callable[[], Remote]) -> None:
        self._open_next: Callable[[], Remote] | None = open_next  # None once there will be no switch
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._calls = 0  # that are running
        self._is_switching = False
        self._listeners: set[tuple[str, Listener]] = set()
        self._tracing = NO_TRACING
        with self._changed:
            self.backend: Embedded | Remote = open_first(self.switch)

    def __getattr__(self, name: str) -> Any:
        with self._using() as backend:
            value = getattr(backend, name)
        if not ismethod(value):
            return value

        def call(*arguments: Any, **options: Any) -> Any:
            with self._using() as backend:
                return getattr(backend, name)(*arguments, **options)

        return call

    def trace(self, tracing: Tracing) -> None:
        with self._using() as backend:
            self._tracing = tracing
            backend.trace(tracing)

    def listen(self, job_id: str, listener: Listener) -> None:
        with self._using() as backend:
            backend.listen(job_id, listener)
            self._listeners.add((job_id, listener))

    def unlisten(self, job_id: str, listener: Listener) -> None:
        with self._using() as backend:
            self._listeners.discard((job_id, listener))
            backend.unlisten(job_id, listener)

    def close(self, drain_s: float, grace_s: float | None = None, *, notify: bool = True) -> None:
        with self._using() as backend:
            self._open_next = None
        backend.close(drain_s, grace_s, notify=notify)

    def switch(self) -> None:
        """Wait for the calls that are running, close the first backend, and go on with the next. Idempotent."""
        with self._changed:
            if self._is_switching:
                return
            self._is_switching = True
            self._changed.wait_for(lambda: not self._calls)
            open_next, self._open_next = self._open_next, None

        try:
            if open_next is not None:
                self._replace(open_next)
        finally:
            with self._changed:
                self._is_switching = False
                self._changed.notify_all()

    def _replace(self, open_next: Callable[[], Remote]) -> None:
        self.backend.close(0.0, notify=False)
        self.backend = open_next()
        self.backend.trace(self._tracing)
        for job_id, listener in self._listeners:
            self.backend.listen(job_id, listener)

    @contextmanager
    def _using(self) -> Iterator[Embedded | Remote]:
        # A forked child may have inherited a held lock. The backend itself tells it that it needs a client of its own.
        if self._pid != os.getpid():
            yield self.backend
            return

        with self._changed:
            self._changed.wait_for(lambda: not self._is_switching)
            self._calls += 1
        try:
            yield self.backend
        finally:
            with self._changed:
                self._calls -= 1
                self._changed.notify_all()
