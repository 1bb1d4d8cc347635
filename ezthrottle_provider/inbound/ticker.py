"""The timer that makes an event loop do the periodic work of a gate."""

from __future__ import annotations

from math import inf
from threading import get_ident
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import asyncio

    from ezthrottle_provider.loops import Loop
    from ezthrottle_provider.loops.trio_loop import TrioFuture

    from .gate import Gate

__all__ = ["TICK_S", "Ticker"]

TICK_S: Final = 0.25  # how often waiting requests and slow transfers are checked


class Ticker:
    """Calls ``Gate.tick`` in one event loop, only while there is something to do."""

    __slots__ = ("_at", "_gate", "_handle", "_loop", "_thread")

    def __init__(self, gate: Gate, loop: Loop) -> None:
        self._gate = gate
        self._loop = loop
        self._thread = get_ident()
        self._handle: asyncio.TimerHandle | TrioFuture | None = None
        self._at = 0.0

    @property
    def asleep(self) -> bool:
        return self._handle is None

    def overdue_s(self, now: float) -> float:
        """Return by how much the next tick is late; 0 if none is planned, or the loop has ended."""
        if self._handle is None or self._loop.is_closed() or not getattr(self._loop, "is_running", lambda: True)():
            return 0.0
        return max(0.0, now - self._at)

    def start(self) -> None:
        self._gate.dormant = False
        self._plan(self._gate.clock() + TICK_S)

    def tick_by(self, due: float | None) -> None:
        """Tick at ``due`` (gate's clock) at the latest; may be called from any thread."""
        if due is None or due >= self._at or self._loop.is_closed():
            return
        if get_ident() == self._thread:
            self._plan(due)
        else:
            self._loop.call_soon_threadsafe(self._plan, due)

    def _plan(self, at: float) -> None:
        if self._handle is not None:
            if at >= self._at:
                return
            self._handle.cancel()
        self._at = at
        self._handle = self._loop.call_later(max(0.0, at - self._gate.clock()), self._tick)

    def _tick(self) -> None:
        self._handle = None
        late_s = self._gate.clock() - self._at
        if late_s > self._gate.late_s:
            self._gate.late_s = late_s
        self._at = inf  # the tick itself may plan the next one
        pause_s = self._gate.tick()
        if pause_s is not None:
            self._plan(self._gate.clock() + pause_s)
        else:
            self._gate.dormant = True
