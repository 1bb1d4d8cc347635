"""Limits the tasks that a customer's requests leave behind. No task is dropped: its request has been answered.

A task holds no slot, and the adaptive limit never sees it. It waits in its ``TaskQueue`` for one of three reasons.

1. The queue has a cap, because other customers suffer (``task_evidence.py``).
2. Its customer runs as many tasks as the ``max_concurrent`` of its plan.
3. Sync tasks outnumber the threads. They would wait anyway, but in the queue of the threads they would be ahead of
   every other customer's handler.

A request waits only if its route would add to waiting tasks that are harmful, or whose backlog is full.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from math import inf
from threading import RLock
from typing import Any, Final

from ezthrottle_provider.instrumentation import Event, Hinted
from ezthrottle_provider.loops import Signal
from ezthrottle_provider.monitor.formatting import display_name
from ezthrottle_provider.scheduling import Caller, Scheduler, Ticket
from ezthrottle_provider.scheduling.fast_path import charge_afterwards

from .task_caps import MeasuredCap
from .task_evidence import TaskEvidence
from .task_queues import QueueKey, Task, TaskQueue, owner_of

MAX_BACKLOG: Final = 1_000
"""A customer's backlog in one queue is full at this many tasks, unless they only wait for threads."""

_MAX_BACKLOG_TOTAL: Final = 10_000
# A tick looks at this many queues, and the next tick goes on from there.
_MAX_INSPECTED: Final = 200
_REPORT_EVERY_S: Final = 60.0


class BackgroundWork:
    """The background tasks of a process. Call ``submit`` and then always ``finish``. It uses the gate's lock."""

    def __init__(self, scheduler: Scheduler, lock: RLock, report: Callable[[Event], None]) -> None:
        self._scheduler = scheduler
        self._lock = lock
        self._report = report
        self.is_watching = False  # the app's framework has background tasks
        self.thread_limiter: Any = None  # anyio's ``CapacityLimiter``, known from the first task on

        self.queues: OrderedDict[QueueKey, TaskQueue] = OrderedDict()
        # By owner, the queues in which tasks wait, in the order of their turns.
        self.backlogged: dict[str, dict[TaskQueue, None]] = {}
        self._waiting_count = 0
        self._running: Counter[str] = Counter()  # by account
        self._held: dict[str, dict[Signal, str]] = {}  # by account, the requests that wait for tasks, with their routes
        self._held_count = 0

        self._evidence = TaskEvidence()
        self._lacked_threads = False  # since the last tick
        self._reported_at = -inf

    # -- tasks ---------------------------------------------------------------------------------------------------

    def submit(self, now: float, function: str, task: Task, *, needs_thread: bool, is_enforced: bool) -> TaskQueue:
        """Add a task to its queue, and return that. Unless it ``is_running``, it must wait for its ``turn``."""
        account = task.caller.account
        key = QueueKey(owner_of(task.caller), function, is_enforced)
        with self._lock:
            queue = self.queues.get(key)
            if queue is None:
                queue = self.queues[key] = TaskQueue(key, now)
            queue.threads = max(1, self.thread_limiter.total_tokens) if needs_thread else inf
            queue.routes.add(task.route)

            fits = queue.has_room and account not in queue.waiting and self._is_within_plan_locked(task)
            if fits or not is_enforced:
                self._start_locked(now, queue, task)
            else:
                queue.waiting.setdefault(account, OrderedDict())[task] = None
                self.backlogged.setdefault(key.owner, {})[queue] = None
                self._waiting_count += 1
        return queue

    def finish(self, now: float, ticket: Ticket, queue: TaskQueue, task: Task, *, cost_is_time: bool) -> None:
        """Remove a task that has ended or was cancelled, charge it, and start the next."""
        with self._lock:
            if task.is_running:
                self._end_locked(now, queue, task)
                # Waiting is free, unless the task has kept something that others lack.
                if cost_is_time:
                    charge_afterwards(ticket, now - task.began_at if queue.is_harmful else task.busy_s)
            else:
                self._remove_waiting_locked(queue, task)
            self._advance_locked(now, queue)

    def lift_caps(self, now: float) -> None:
        """Start all waiting tasks, and cap none until there is new evidence."""
        with self._lock:
            for queue in self.queues.values():
                queue.measured = MeasuredCap()
                queue.hidden = None
                while (task := queue.next_in_turn(lambda task: True)) is not None:
                    self._start_waiting_locked(now, queue, task)

    def _is_within_plan_locked(self, task: Task) -> bool:
        limit = task.caller.limits.max_concurrent
        return not limit or self._running[task.caller.account] < limit

    def _advance_locked(self, now: float, changed: TaskQueue) -> None:
        """Start the tasks that fit in any queue of an owner, since a plan covers them all. Forget an unused queue."""
        for queue in tuple(self.backlogged.get(changed.key.owner, ())):
            while queue.has_room and (task := queue.next_in_turn(self._is_within_plan_locked)) is not None:
                self._start_waiting_locked(now, queue, task)
        if changed.is_unused:
            self.queues.pop(changed.key, None)

    def _start_waiting_locked(self, now: float, queue: TaskQueue, task: Task) -> None:
        self._start_locked(now, queue, task)
        _wake([task.turn])
        self._remove_waiting_locked(queue, task)

    def _start_locked(self, now: float, queue: TaskQueue, task: Task) -> None:
        task.began_at = now
        task.is_running = True
        queue.running[task] = None
        self._running[task.caller.account] += 1

    def _end_locked(self, now: float, queue: TaskQueue, task: Task) -> None:
        account = task.caller.account
        queue.end(now, task)
        self._running[account] -= 1
        if not self._running[account]:
            del self._running[account]

        # If the task's thread is taken already, something has waited for it.
        if not self.thread_limiter.available_tokens:
            self._lacked_threads = True

    def _remove_waiting_locked(self, queue: TaskQueue, task: Task) -> None:
        account = task.caller.account
        self._waiting_count -= 1
        del queue.waiting[account][task]
        if not queue.waiting[account]:
            del queue.waiting[account]
            held = self._held.get(account, {})
            _wake([request for request, route in held.items() if not self.holds_back(task.caller, route)])

        # The queue goes to the back, so that one function's backlog does not starve the owner's other tasks.
        in_turn = self.backlogged[queue.key.owner]
        del in_turn[queue]
        if queue.waiting:
            in_turn[queue] = None
        elif not in_turn:
            del self.backlogged[queue.key.owner]

    # -- requests ------------------------------------------------------------------------------------------------

    def holds_back(self, caller: Caller, route: str) -> bool:
        """Return whether a request must wait for the tasks that earlier ones have left behind."""
        queues = self.backlogged.get(owner_of(caller))
        if queues is None:
            return False
        with self._lock:
            return any(route in queue.routes and self._is_full_locked(queue, caller) for queue in queues)

    def _is_full_locked(self, queue: TaskQueue, caller: Caller) -> bool:
        if self._waiting_count >= _MAX_BACKLOG_TOTAL:
            return True
        backlog = len(queue.waiting.get(caller.account, ()))
        if queue.is_harmful:
            return backlog > 0
        is_limited = queue.cap < inf or caller.limits.max_concurrent is not None
        return is_limited and backlog >= MAX_BACKLOG

    def hold(self, account: str, route: str, request: Signal) -> bool:
        """Wake a request when its customer's tasks have started; then call ``unhold``. False: too many wait.

        Nothing wakes it if ``holds_back`` ends for another reason, so ask that from time to time.
        """
        scheduler = self._scheduler
        with self._lock:
            is_own_queue_full = len(self._held.get(account, ())) >= scheduler.max_queue
            if is_own_queue_full or self._held_count + scheduler.backlog.count >= scheduler.max_queue_total:
                return False

            self._held_count += 1
            self._held.setdefault(account, {})[request] = route
            return True

    def unhold(self, account: str, request: Signal) -> None:
        with self._lock:
            self._held_count -= 1
            del self._held[account][request]
            if not self._held[account]:
                del self._held[account]

    # -- caps ----------------------------------------------------------------------------------------------------

    def on_tick(self, now: float, *, lag_s: float, name_of: Callable[[str], str]) -> None:
        """Update the caps. ``lag_s`` is how late this tick is, and ``name_of`` returns an account's name."""
        if not self.is_watching:
            return

        with self._lock:
            pools = self._scheduler.pools.values()
            queues = list(islice(self.queues.values(), _MAX_INSPECTED))
            thread_hogs = self._thread_hogs_locked(queues)
            blamed = self._evidence.judge_locked(now, pools, queues, thread_hogs=thread_hogs, lag_s=lag_s)
            for queue in queues:
                self.queues.move_to_end(queue.key)
                self._advance_locked(now, queue)

            if not blamed or now - self._reported_at < _REPORT_EVERY_S:
                return
            self._reported_at = now
            worst = max(blamed, key=lambda queue: len(queue.running))
            members = worst.main_senders() - {worst.key.owner}

        sender = members.pop() if len(members) == 1 else worst.key.owner
        who = display_name(sender, name_of(sender))
        self._report(Hinted(at=now, id="W046", text=_describe(who, worst.key)))

    def _thread_hogs_locked(self, queues: list[TaskQueue]) -> dict[TaskQueue, int]:
        """Return the queues that are to blame for a lack of threads, with the number of threads that each holds."""
        lacked_threads, self._lacked_threads = self._lacked_threads, False
        if not queues:
            return {}
        limiter = self.thread_limiter.statistics()
        if not lacked_threads and not limiter.tasks_waiting:
            return {}

        borrowers = {id(borrower) for borrower in limiter.borrowers}
        held = {queue: sum(task.id in borrowers for task in queue.running) for queue in queues}
        # Otherwise it is the handlers that fill the threads, and the fair queue deals with those.
        if sum(held.values()) <= limiter.total_tokens / 2:
            return {}
        most = max(held.values())
        return {queue: threads for queue, threads in held.items() if threads > max(1, most / 2)}


def _wake(signals: Iterable[Signal]) -> None:
    for signal in signals:
        # Its event loop may be closed.
        with suppress(RuntimeError):
            signal.wake()


def _describe(who: str, key: QueueKey) -> str:
    verb = "wait" if key.is_enforced else "would wait, if limits were enforced"
    return (
        f"the background tasks of {who} ({key.function}) slow other customers down, so further ones and the requests "
        f"that add them {verb}: move this work to a job queue, or give the route a quota"
    )
