"""The running and waiting background tasks of one *owner*: a customer, a shared queue, or all unverified callers."""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from math import exp, inf
from typing import Final, NamedTuple

from ezthrottle_provider.loops import Signal
from ezthrottle_provider.scheduling import Caller
from ezthrottle_provider.scheduling.long_requests.occupants import Span, owners_of

from .task_caps import HiddenCap, MeasuredCap

_BUSY_SPAN_S: Final = 1.0
# Tasks that never await run one at a time, so an empty queue is kept while it has lately computed this much.
_REMEMBERED_BUSY_S: Final = 0.002
_MAX_ENDED: Final = 64


def owner_of(caller: Caller) -> str:
    _, group = owners_of(caller)
    return group or caller.account


@dataclass(slots=True, eq=False)
class Task:
    """One call of a function after a response."""

    id: int  # ``loops.task_id`` of the coroutine that runs it
    turn: Signal  # is woken if the task had to wait, when it may start
    caller: Caller
    route: str  # of the request that has left it behind
    is_running: bool = False
    began_at: float = 0.0
    busy_s: float = 0.0  # for how long it has computed, or blocked the event loop

    def span(self, now: float) -> Span:
        return Span(self.caller.account, "", self.route, self.began_at, now - self.began_at, self.is_running)


class QueueKey(NamedTuple):
    owner: str
    function: str
    is_enforced: bool  # a rollout may select only some members of a group


@dataclass(slots=True, eq=False)
class TaskQueue:
    """The tasks of one owner that call the same function."""

    key: QueueKey
    inspected_at: float
    threads: float = inf  # how many tasks the framework can run at once
    routes: set[str] = field(default_factory=set)  # that leave these tasks behind; an app has a bounded number
    running: dict[Task, None] = field(default_factory=dict)  # the oldest first
    # By account, in the order of their turns.
    waiting: OrderedDict[str, OrderedDict[Task, None]] = field(default_factory=OrderedDict)
    ended: list[Span] = field(default_factory=list)

    measured: MeasuredCap = field(default_factory=MeasuredCap)
    hidden: HiddenCap | None = None  # None until enough tasks run to be judged

    recent_busy_s: float = 0.0  # the computing time since ``inspected_at``
    busy_fraction: float = 0.0  # of a core, in about the _BUSY_SPAN_S before that

    @property
    def cap(self) -> float:
        return self.measured.size if self.hidden is None else min(self.measured.size, self.hidden.size)

    @property
    def is_harmful(self) -> bool:
        """Whether it has a cap that is more than a trial."""
        return self.measured.size < inf or (self.hidden is not None and self.hidden.has_helped)

    @property
    def has_room(self) -> bool:
        return len(self.running) + 1 <= min(self.cap, self.threads)

    @property
    def is_unused(self) -> bool:
        has_computed = self.recent_busy_s + self.busy_fraction * _BUSY_SPAN_S > _REMEMBERED_BUSY_S
        return not (self.running or self.waiting or has_computed) and self.cap == inf

    def tasks_by_account(self) -> Counter[str]:
        counts = Counter(task.caller.account for task in self.running)
        counts.update({account: len(tasks) for account, tasks in self.waiting.items()})
        return counts

    def main_senders(self) -> set[str]:
        """Return the owner, and the members that have the most tasks. The others may be their victims."""
        counts = self.tasks_by_account() or Counter(span.customer for span in self.ended)
        most = max(counts.values(), default=0)
        return {self.key.owner, *(account for account, count in counts.items() if count > most / 2)}

    def next_in_turn(self, may_start: Callable[[Task], bool]) -> Task | None:
        """Return the oldest task of the first member that may start one, and send that member to the back."""
        for account, tasks in self.waiting.items():
            task = next(iter(tasks))
            if may_start(task):
                self.waiting.move_to_end(account)
                return task
        return None

    def end(self, now: float, task: Task) -> None:
        task.is_running = False
        del self.running[task]
        self.ended.append(task.span(now))
        del self.ended[:-_MAX_ENDED]

    def add_busy_time(self, task: Task, seconds: float) -> None:
        """Record that a task has computed. This takes no lock, since a lost update does no harm."""
        task.busy_s += seconds
        self.recent_busy_s += seconds

    def update_load(self, now: float) -> float:
        """Update ``busy_fraction``, and return the seconds since the last call."""
        elapsed_s = now - self.inspected_at
        if elapsed_s > 0.0:
            weight = 1.0 - exp(-elapsed_s / _BUSY_SPAN_S)
            self.busy_fraction += weight * (self.recent_busy_s / elapsed_s - self.busy_fraction)
            self.recent_busy_s = 0.0
            self.inspected_at = now
        return elapsed_s
