"""The store on a Redis Cluster: offers its shards as one store."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from typing import TYPE_CHECKING, Any

from ezthrottle_provider.errors import AdmissionError, IdempotencyError, StoreError
from ezthrottle_provider.outbound.jobs.records import Accepted

from .command_builder import without_job
from .encoding import raw_id
from .shard import Shard
from .store import ADMITTED, ASKED

if TYPE_CHECKING:
    from ezthrottle_provider.outbound.jobs.job import Job
    from ezthrottle_provider.outbound.jobs.records import Ending
    from ezthrottle_provider.outbound.jobs.work import PendingJob
    from ezthrottle_provider.outbound.settings import Settings

    from .command_batcher import OnDone
    from .connections import Connections
    from .store import OnMessage

__all__ = ["ShardedStore"]


class ShardedStore:
    """Stores jobs on the nodes of a Redis Cluster. Thread-safe. ``options`` are those of ``RedisStore``."""

    def __init__(self, connections: Connections, settings: Settings, **options: Any) -> None:
        shards = tuple(
            Shard(connections, settings, shard=shard, **options) for shard in range(len(connections.encodings))
        )
        for shard in shards:
            shard.shards = shards
        self.shards = shards
        self.me = connections.me
        self.archive = shards[0].archive
        self.region = shards[0].region
        self._submitter = ThreadPoolExecutor(1, "ezthrottle-submit")
        self._works = False

    # --- for clients

    @property
    def waiting(self) -> int:
        """The number of jobs that have not ended."""
        return sum(shard.waiting for shard in self.shards) if self._works else self.shards[0].waiting

    @property
    def away(self) -> str:
        """Why none of the shards answers a worker; empty while one does."""
        found = [shard.away for shard in self.shards]
        return found[0] if all(found) else ""

    def check(self) -> None:
        """Raise ``StoreError`` if no shard answers, for longer than a restart takes."""
        if self.away:
            for shard in self.shards:
                shard.check()

    def waiting_by_origin(self) -> Mapping[str, int]:
        """Return how many jobs have not ended, by destination."""
        return self.archive.waiting()

    def has_queue(self, origin: str) -> bool:
        """Tell whether jobs wait for their turn at a destination."""
        return self.shards[0].has_queue(origin)

    def submit(self, jobs: Sequence[Job]) -> list[Accepted]:
        """Store jobs. If one is refused, none is stored; if a node is lost meanwhile, some may be.

        Raises ``AdmissionError``, ``IdempotencyError``, and ``StoreError`` if they cannot be stored.
        """
        by_shard = self._by_shard(jobs)
        if len(by_shard) == 1:
            [shard] = by_shard
            return shard.submit(jobs)
        drafts = {shard: shard.drafts([jobs[place] for place in places]) for shard, places in by_shard.items()}
        asked = [
            (shard, shard.execute_later(*shard.offer([without_job(one) for one in own], ASKED)))
            for shard, own in drafts.items()
        ]
        for shard, answer in asked:
            shard.accepted(answer.result())
        asked = [(shard, shard.execute_later(*shard.offer(own, ADMITTED))) for shard, own in drafts.items()]
        accepted: dict[int, Accepted] = {}
        for shard, answer in asked:
            accepted.update(zip(by_shard[shard], shard.accepted(answer.result()), strict=True))
        return [accepted[place] for place in range(len(jobs))]

    def submit_soon(self, jobs: Sequence[Job], done: Callable[[list[Accepted], BaseException | None], object]) -> None:
        """Store jobs as ``submit`` does, and call ``done`` from another thread."""
        by_shard = self._by_shard(jobs)
        if len(by_shard) == 1:
            [shard] = by_shard
            shard.submit_soon(jobs, done)
            return

        def run() -> None:
            try:
                accepted = self.submit(jobs)
            except (AdmissionError, IdempotencyError, StoreError) as error:
                done([], error)
            else:
                done(accepted, None)

        self._submitter.submit(run)

    def cancel(self, job_id: str) -> list[str]:
        """End a job, with the jobs that run in its place; return the ids of all that this ended."""
        return self.home(job_id).cancel(job_id)

    def deliver(self, job_id: str) -> list[str]:
        """End the webhooks of a job, as the client already has the result; return the ids of all that this ended."""
        return self.home(job_id).deliver(job_id)

    def retry(self, job_id: str) -> bool:
        """Run an ended job again, and all that follows from it; return whether there is one."""
        return self.home(job_id).retry(job_id)

    def release(self, job_ids: Sequence[str] = ()) -> int:
        """Have the jobs go on behind those that have stopped their order keys."""
        return sum(self.home(job_id).release([job_id]) for job_id in job_ids)

    def forget(self, name: str, job_ids: Sequence[str]) -> None:
        """Remove those of some jobs that have ended, and what a user or a tenant has used."""
        for shard in self.shards:
            shard.forget(name, [job_id for job_id in job_ids if self.home(job_id) is shard])

    def missed(self, receiver: Job, since_ms: int) -> Iterator[str]:
        """Yield the ids of the events from a time on that did not reach the receiver of a delivery, oldest first."""
        return self.shards[0].missed(receiver, since_ms)

    def change(self, name: str, update: Callable[[bytes | None], bytes | None]) -> None:
        """Replace a named value by what ``update`` returns."""
        self.shards[0].change(name, update)

    def noted(self, name: str) -> bytes | None:
        """Return a named value. Raises ``SealError``."""
        return self.shards[0].noted(name)

    def execute(self, *words: Any) -> Any:
        """Run a command that concerns the whole store, and return its result. Raises ``StoreError``."""
        return self.shards[0].execute(*words)

    def watch(self, job_id: str, on_done: Callable[[Ending], None], *, attended: bool = False) -> None:
        """Call ``on_done`` when a job ends, in any process; ``attended``: its webhooks wait a moment."""
        self.home(job_id).watch(job_id, on_done, attended=attended)

    def unwatch(self, job_id: str) -> None:
        """Stop watching a job."""
        self.home(job_id).unwatch(job_id)

    def sweep(self) -> bool:
        """Forget some jobs that ended long ago; return whether there are more."""
        return any(shard.sweep() for shard in self.shards)

    def close(self) -> None:
        """Send the remaining commands, and close all connections. The jobs of this process go to others."""
        self._submitter.shutdown()
        for shard in self.shards:
            shard.settle()
        # A job ends in one shard, and then its ticket in another: all of that has to be sent before any shard closes.
        wait([shard.execute_later("end_hedge", bytes(16)) for shard in self.shards])
        for shard in self.shards:
            shard.close()

    # --- for an engine

    def work(self, on_message: OnMessage) -> None:
        """Receive jobs from now on, from all shards."""
        self._works = True
        for shard in self.shards:
            shard.work(on_message)

    def rest(self) -> None:
        """Receive no more jobs."""
        for shard in self.shards:
            shard.rest()

    def join(self, health: float) -> None:
        """Register this process as a worker in all shards, with the part of its routes that work."""
        for shard in self.shards:
            shard.join(health)

    def mark_sent(self, work: PendingJob, on_done: OnDone) -> None:
        """Note that a call is about to be made that must not be repeated."""
        self.shards[0].mark_sent(work, on_done)

    def home(self, job_id: str) -> Shard:
        """Return the shard that has a job."""
        return self.shards[raw_id(job_id)[7] % len(self.shards)]

    def _by_shard(self, jobs: Sequence[Job]) -> dict[Shard, list[int]]:
        """Return the positions of the jobs of each shard."""
        by_shard: dict[Shard, list[int]] = {}
        for place, job in enumerate(jobs):
            by_shard.setdefault(self.shards[0].home_of(job), []).append(place)
        return by_shard
