"""Finds the times in which a process has not run, and tells the rules that infer (``protection/pauses.py``).

While these rules are at work, an event loop or one waiting thread sleeps for a beat at a time. If it wakes late, the
process was at work or has *paused*: in a garbage collection, at a container's CPU limit, or in a call that blocks its
loop. The CPU time tells the two apart, since a flood that keeps the CPU busy does make the others slow.
"""

import gc
import time
from collections.abc import Callable
from contextvars import Context
from math import inf
from threading import RLock
from typing import Final

from ezthrottle_provider.internal.process_hooks import weak_callback
from ezthrottle_provider.scheduling import MIN_TICK_S, Scheduler
lazy from ezthrottle_provider.loops import Loop

BEAT_S: Final = 0.02
_MIN_PAUSE_S: Final = 0.01
# A beat that is later than this may belong to a loop that has ended.
_LOST_AFTER_S: Final = 2.0


def _cpu_s_without_collections() -> float:
    return time.process_time() - sum(float(generation["duration"]) for generation in gc.get_stats())


class PauseWatch:
    """Call ``check`` before any decision once ``late_at`` has passed: after a pause, the beat is not first in line."""

    def __init__(self, scheduler: Scheduler, lock: RLock, clock: Callable[[], float]) -> None:
        self._scheduler = scheduler
        self._lock = lock
        self._clock = clock
        # Another clock may jump. A simulation with pauses sets this.
        self.work_s = _cpu_s_without_collections if clock is time.monotonic else None
        self.late_at = inf
        self._began_at = self._worked_s = 0.0

    def begin_beat(self) -> bool:
        """Return whether the caller must call ``end_beat`` within ``BEAT_S``."""
        if self.late_at < inf or self.work_s is None:
            return False
        with self._lock:
            is_needed = any(pool.protection.needs_tick_in_s() <= MIN_TICK_S for pool in self._scheduler.pools.values())
            if is_needed:
                self._worked_s = self.work_s()
                self._began_at = self._clock()
                self.late_at = self._began_at + BEAT_S + _MIN_PAUSE_S
        return is_needed

    def end_beat(self) -> None:
        self.check(self._clock())
        self.late_at = inf

    def beat_in(self, loop: Loop) -> None:
        """Let a loop beat for as long as that is needed. Call this in its thread."""
        if self.begin_beat():
            on_timer = weak_callback(self._on_timer)
            Context().run(loop.call_later, BEAT_S, lambda: on_timer(loop))

    def _on_timer(self, loop: Loop) -> None:
        self.end_beat()
        self.beat_in(loop)

    def check(self, now: float) -> None:
        """Report the pause that has just ended, if any."""
        with self._lock:
            if now <= self.late_at or self.work_s is None:
                return
            worked_s = self.work_s()
            due_at = self.late_at - _MIN_PAUSE_S
            busy_s = max(0.0, worked_s - self._worked_s)
            paused_s = now - due_at - busy_s
            self._worked_s = worked_s

            # The beat is still due, so a further pause may come before it.
            is_lost = now - self._began_at >= _LOST_AFTER_S
            self.late_at = inf if is_lost else now + _MIN_PAUSE_S
            if paused_s > _MIN_PAUSE_S:
                for pool in self._scheduler.pools.values():
                    pool.protection.note_pause(now - paused_s, now)
