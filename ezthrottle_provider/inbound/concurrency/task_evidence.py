"""Decides which queues of background tasks get a cap. Both columns of a row must be true:

=================================================  ==========================================================
Its tasks                                          Other customers' requests
=================================================  ==========================================================
hold a large part of the framework's threads       take noticeable time, while something waits for a thread
compute for a large part of the time               are slower than usual, or run in an event loop that lags
are clearly more than were harmless                are overdue, and were not before the tasks came
=================================================  ==========================================================

The first two rows set a ``MeasuredCap``, and the last one a ``HiddenCap``.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from heapq import nlargest
from math import inf
from typing import Final

from ezthrottle_provider.scheduling import Pool

from .recent_requests import RecentRequests
from .task_caps import MIN_SUSPECT_TASKS, HiddenCap
from .task_queues import TaskQueue

_BUSY_FRACTION: Final = 0.25  # of a core
_LAG_S: Final = 0.025  # a tick that is later shows that the event loop does not keep up
_NOTICEABLE_S: Final = 0.02
# The number of threads is known, so a small cut frees some. The capacity of the CPU has to be found by halving.
_THREADS_KEPT: Final = 0.75
_TASKS_KEPT: Final = 0.5
# Each queue has witnesses of its own, so a tick hears them only for this many.
_MAX_JUDGED: Final = 16


class TaskEvidence:
    """Sets, moves and lifts the caps of task queues."""

    def __init__(self) -> None:
        self._requests = RecentRequests()

    def judge_locked(
        self,
        now: float,
        pools: Collection[Pool],
        queues: Sequence[TaskQueue],
        *,
        thread_hogs: Mapping[TaskQueue, int],
        lag_s: float,
    ) -> list[TaskQueue]:
        """Update the caps, and return the queues to blame. ``thread_hogs`` has the threads that each of them holds."""
        self._requests.observe_locked(now, pools, with_running=bool(queues))
        blamed = [queue for queue in queues if self._judge_use(now, queue, thread_hogs.get(queue, 0), lag_s)]

        has_caps = any(queue.cap < inf for queue in queues)
        caps = {queue: self._hidden_cap_of(now, queue, has_caps=has_caps) for queue in _largest_unexplained(queues)}
        suspects = _suspects_among(now, caps, blamed)
        for queue, cap in caps.items():
            if self._judge_hidden(now, queue, cap, is_suspect=queue in suspects):
                blamed.append(queue)

        has_grown = any(len(queue.running) > cap.harmless.running for queue, cap in caps.items())
        is_computing = any(queue.busy_fraction > _BUSY_FRACTION for queue in queues)
        self._requests.learn(is_calm=not (has_caps or has_grown or is_computing))
        return blamed

    def _judge_use(self, now: float, queue: TaskQueue, threads: int, lag_s: float) -> bool:
        """Update a queue's ``MeasuredCap``, and return whether it is to blame."""
        elapsed_s = queue.update_load(now)
        queue.measured.note_running(now, len(queue.running))
        size = self._size_for_use(now, queue, threads, lag_s)
        if size == inf:
            tasks = len(queue.running) + sum(map(len, queue.waiting.values()))
            queue.measured.grow(now, elapsed_s, tasks=tasks, threads=queue.threads)
            return False

        if queue.key.is_enforced:
            queue.measured.shrink(now, size)
            queue.hidden = None
        return True

    def _size_for_use(self, now: float, queue: TaskQueue, threads: int, lag_s: float) -> float:
        """Apply the first two rows of the table; infinity means no evidence."""
        is_computing = queue.busy_fraction > _BUSY_FRACTION
        if not (threads or is_computing or queue.measured.size < inf):
            return inf

        senders = queue.main_senders()
        latest = self._requests.latest(without=senders)
        is_delayed = any(span.seconds > _NOTICEABLE_S for span in latest)
        if threads and is_delayed:
            return _THREADS_KEPT * threads

        blocks_loop = is_computing and lag_s > _LAG_S and bool(latest)
        # Tasks that have taken all threads may still hold all connections under their cap.
        fills_cap = len(queue.running) + 1 > queue.measured.size
        may_slow_others = is_delayed and (is_computing or fills_cap)
        if blocks_loop or (may_slow_others and self._are_harmed(now, queue, senders)):
            return _TASKS_KEPT * len(queue.running)
        return inf

    def _are_harmed(self, now: float, queue: TaskQueue, senders: Collection[str]) -> bool:
        return self._requests.witnesses(now, without=senders).since(queue.measured.exceeded_at).are_harmed()

    def _hidden_cap_of(self, now: float, queue: TaskQueue, *, has_caps: bool) -> HiddenCap:
        if queue.hidden is None:
            came_at = next(iter(queue.running)).began_at
            before = self._requests.witnesses(came_at, without=queue.main_senders())
            # A slowdown by other tasks is no excuse, or a second flood would make the cap on the first look futile.
            queue.hidden = HiddenCap(now, came_in_slowdown=before.are_slow() and not has_caps)
        return queue.hidden

    def _judge_hidden(self, now: float, queue: TaskQueue, cap: HiddenCap, *, is_suspect: bool) -> bool:
        """Update a queue's ``HiddenCap``, and return whether it is to blame."""
        witnesses = self._requests.witnesses(now, without=queue.main_senders())
        cap.restore_on_relapse(now, len(queue.running), witnesses)
        if cap.search is not None:
            own = [*queue.ended, *(task.span(now) for task in queue.running)]
            cap.update(now, own, witnesses)
            return cap.is_proven

        cap.record_harmless(now, len(queue.running), witnesses)
        if not (is_suspect and witnesses.are_harmed()):
            return False
        # A dry run cannot try a cap, so it reports the suspicion.
        if not queue.key.is_enforced:
            return True
        cap.begin(now, len(queue.running))
        return False


def _largest_unexplained(queues: Sequence[TaskQueue]) -> list[TaskQueue]:
    """Return the queues that have a ``HiddenCap`` in force, or are the most likely to need one."""
    unexplained = [queue for queue in queues if queue.measured.size == inf]
    large = [queue for queue in unexplained if queue.cap < inf or len(queue.running) >= MIN_SUSPECT_TASKS]
    return nlargest(_MAX_JUDGED, large, key=lambda queue: (queue.cap < inf, len(queue.running)))


def _suspects_among(now: float, caps: Mapping[TaskQueue, HiddenCap], blamed: Sequence[TaskQueue]) -> set[TaskQueue]:
    grown = [queue for queue, cap in caps.items() if cap.suspects(now, len(queue.running))]
    # The tasks of victims pile up too, but they are fewer.
    most = max((len(queue.running) for queue in (*grown, *blamed)), default=0)
    return {queue for queue in grown if len(queue.running) > most / 2}
