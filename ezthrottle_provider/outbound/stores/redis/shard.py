"""One shard of a store on a Redis Cluster.

All queues of a destination are in one shard, so its pace, its limit and its retry budget are on one node. A job is in
the shard of its queue. But a job that follows from another one (a webhook, a fallback, the next step) is in the shard
of that one, as they end together, and all jobs with one order key are in one shard. If the queue of a job is in another
shard, a *ticket* takes its place there:

``_add_ticket`` (a worker puts the ticket into the queue) -> ``_redeem`` (its turn has come: has the job ended?) -> the
call -> ``end`` or ``postpone`` (first the job, then its ticket).

Invariant: the shard of a job decides what happens to it, and has a ticket added as long as it waits. A ticket that is
left over, or added twice, costs a turn but no call.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from .command_builder import served
from .encoding import AWAY, QUEUE_SIZE, AssignedJob, StoredJob, raw_id
from .store import RedisStore

if TYPE_CHECKING:
    from ezthrottle_provider.outbound.jobs.job import Job
    from ezthrottle_provider.outbound.jobs.records import EndedJob, RetryLater
    from ezthrottle_provider.outbound.jobs.work import PendingJob
    from ezthrottle_provider.outbound.settings import Settings

    from .command_batcher import OnDone
    from .connections import Connections
    from .store import OnEnded, OnMessage

__all__ = ["Shard"]

_log = logging.getLogger(__name__)

_BUSY_AT_ONCE: Final = 4  # shards that a process works for at once; each assigns jobs without asking the others


class Shard(RedisStore):
    """One of ``shards``. Takes the arguments of ``RedisStore``."""

    def __init__(self, connections: Connections, settings: Settings, **options: Any) -> None:
        super().__init__(connections, settings, **options)
        self.shards: Sequence[Shard] = ()
        self.room //= _BUSY_AT_ONCE
        self._failed: deque[Callable[[], Any]] = deque()

    def shard_of(self, job: Job) -> Shard:
        """Return the shard of a job's queue."""
        return self.shards[self._encoding.shard_at(job.origin)]

    def home_of(self, job: Job) -> Shard:
        """Return the shard that keeps a new job."""
        return self.shards[self._encoding.home_of(job)]

    def work(self, on_message: OnMessage) -> None:
        """Receive jobs of this shard's queues, in whichever shard they are."""
        super().work(partial(self._sort, on_message))

    def sweep(self) -> bool:
        """Forget some old jobs, and run failed commands again."""
        for _ in range(len(self._failed)):  # a command that fails again is added to the end
            self._failed.popleft()()
        return super().sweep()

    def mark_sent(self, work: PendingJob, on_done: OnDone) -> None:
        """Note in the shard of its queue that a job is about to be called."""
        RedisStore.mark_sent(self.shard_of(work.job), work, on_done)

    def end(self, queue: bytes, end: EndedJob, on_done: OnEnded, *, holder: str = "mine") -> None:
        """Save how a job ended, and then end its ticket."""
        home = self.shards[self._encoding.shard_of_job(raw_id(end.work.id))]
        if home is self:
            super().end(queue, end, on_done, holder=holder)
            return

        def saved(ended: Any, error: BaseException | None) -> None:
            if error is not None:
                on_done(ended, error)
                return
            words = ("end_ticket", "mine", raw_id(end.work.id), served(end.ending.status))
            self.post(*words, on_done=lambda _, error: on_done(ended, error))

        home.end(queue, end, saved, holder="any")

    def postpone(
        self, queue: bytes, work: PendingJob, again: RetryLater, on_done: OnDone, *, holder: str = "mine"
    ) -> None:
        """Have a job wait for its next try, and then its ticket."""
        home = self.shards[self._encoding.shard_of_job(raw_id(work.id))]
        if home is self:
            super().postpone(queue, work, again, on_done, holder=holder)
            return

        def saved(_: Any, error: BaseException | None) -> None:
            if error is not None:
                on_done(False, error)
                return
            due, tries, mark, status, _ = again
            command = self.commands.postpone(work, due, tries, mark, "", (), holder="mine", queue=queue, status=status)
            self.post(*command, on_done=on_done)

        home.postpone(queue, work, again._replace(due=AWAY), saved, holder="any")

    def dismiss(self, works: Sequence[PendingJob]) -> None:
        """End the tickets of jobs that have ended without a turn."""
        for work in works:
            shard = self.shard_of(work.job)
            if shard is not self:
                shard.post("end_ticket", "any", raw_id(work.id), 0)  # if this is lost, ``_redeem`` ends it

    # --- turns

    def _sort(self, on_message: OnMessage, _: RedisStore, message: bytes) -> None:
        """Pass jobs on to the engine, redeem tickets, and add them for jobs whose queue is in another shard."""
        if message[:1] in (b"j", b"r"):
            assigned = AssignedJob.read(message)
            if self._encoding.shard_of_job(assigned.id) != self._encoding.shard:
                # A ticket that was sent again (``r``) is not redeemed again: the engine has the job, or gives it back.
                if message[:1] == b"j":
                    self._redeem(on_message, assigned, message)
                    return
            elif self._encoding.shard_of(assigned.row[:QUEUE_SIZE]) != self._encoding.shard and self._add_ticket(
                assigned
            ):
                return
        on_message(self, message)

    def _add_ticket(self, assigned: AssignedJob) -> bool:
        """Add a ticket to the queue of a job; return False for a job that cannot be read, which the engine ends."""
        work = self.commands.work(
            assigned.id, StoredJob.read(assigned.row), tries=assigned.tries, uncounted=assigned.reroutes
        )
        if not work.job.url:
            return False
        shard = self.shard_of(work.job)

        def added(_: Any, error: BaseException | None) -> None:
            if error is not None:
                self._retry_later(error, partial(self._add_ticket, assigned))
                return
            queue = assigned.row[:QUEUE_SIZE]
            self._retry_until_done(
                *self.commands.postpone(work, AWAY, assigned.tries, 0, "", (), holder="mine", queue=queue)
            )

        shard.post("add_ticket", *shard.commands.ticket(work), on_done=added)
        return True

    def _redeem(self, on_message: OnMessage, assigned: AssignedJob, message: bytes) -> None:
        """Pass the job of a ticket on to the engine, unless it has ended."""

        def found(row: Any, error: BaseException | None) -> None:
            if error is not None:
                self._retry_later(error, partial(self._redeem, on_message, assigned, message))
            elif row:
                on_message(self, message.removesuffix(assigned.row) + row)
            else:
                self._retry_until_done("end_ticket", "mine", assigned.id, 0)

        self.shards[self._encoding.shard_of_job(assigned.id)].post("job_row", assigned.id, on_done=found)

    def _retry_until_done(self, *words: Any) -> None:
        """Run a command, again later if it fails. It may run twice."""

        def on_done(_: Any, error: BaseException | None) -> None:
            if error is not None:
                self._retry_later(error, partial(self._retry_until_done, *words))

        self.post(*words, on_done=on_done)

    def _retry_later(self, error: BaseException, step: Callable[[], Any]) -> None:
        _log.error("a ticket could not be saved, it is tried again soon: %s", error)
        self._failed.append(step)
