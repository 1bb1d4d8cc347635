"""Jobs of tenants: an engine as a server offers it. Every call names the tenant and reaches only its jobs."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar, cast

from msgspec import structs

from ezthrottle_provider.errors import AdmissionError, JobNotFoundError, StoreError
from ezthrottle_provider.outbound.engine.events import JobEvent
from ezthrottle_provider.outbound.http.transport import Answer, Failure, Request
from ezthrottle_provider.outbound.jobs.answers import AnswerMeaning, read_answer
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.parsing import parse
from ezthrottle_provider.outbound.jobs.records import Accepted, Ending, Record
from ezthrottle_provider.outbound.jobs.results import DestinationStatus, JobStatus, ReceiverStatus
from ezthrottle_provider.outbound.webhooks.secrets import WebhookSecrets

from .async_calls import end_event, follow_async, submit_async
from .embedded import Embedded
from .job_steps import JobSteps

if TYPE_CHECKING:
    from ezthrottle_provider.outbound.stores.redis.reader import RedisReader

__all__ = ["Tenant", "TenantJobs"]

_PATIENCE_S: Final = (5, 10, 20, 40, 60)  # for who is refused again and again
_LOOKS_S: Final = 1.0
_LOOKS_AWAY_S: Final = 0.2

T = TypeVar("T")


class Tenant(NamedTuple):
    """Whose jobs a caller sees. The operator, who started the server, has no name; ``tier`` weighs a tenant's jobs."""

    name: str = ""
    tier: str = ""


class TenantJobs:
    """Accepts jobs for tenants and tells them how these end. Made and closed by the server.

    With ``all_jobs`` a caller also sees the jobs of others and the deliveries of webhooks, as the engine's own process
    does.
    """

    def __init__(self, host: Embedded, *, all_jobs: bool = False) -> None:
        self._host = host
        self._all_jobs = all_jobs
        self._refused: dict[Tenant, int] = {}
        self._regions: frozenset[str] = frozenset()  # of workers
        self._regions_until = 0.0

    @property
    def secrets(self) -> WebhookSecrets:
        """The secrets that sign webhooks."""
        return self._host.secrets

    async def read(self, tenant: Tenant, given: Mapping[str, Any], *, brief: bool = False) -> Job:
        """Return the job that somebody describes, as a tenant's. Raises ``JobError``."""
        imposed: dict[str, Any] = {"tenant": tenant.name, "brief": brief}
        if tenant.name:  # the weight of a tenant's jobs is not for the tenant to choose
            imposed["tier"] = tenant.tier
        return await self._within_reach(parse(given, imposed=imposed))

    async def accept(self, tenant: Tenant, jobs: Sequence[Job]) -> Sequence[Accepted]:
        """Keep jobs, all or none. Raises ``AdmissionError``, ``IdempotencyError`` and ``StoreError``."""
        try:
            accepted = await self._unless(self._host.store.check, submit_async(self._host, jobs))
        except AdmissionError:
            self._refused[tenant] = self._refused.get(tenant, 0) + 1
            raise
        self._refused.pop(tenant, None)
        return accepted

    def patience_s(self, tenant: Tenant) -> int:
        """Return the seconds after which a tenant whose jobs were refused may try again."""
        return _PATIENCE_S[min(self._refused.get(tenant, 1), len(_PATIENCE_S)) - 1]

    async def record(self, tenant: Tenant, job_id: str, *, brief: bool = False) -> Record:
        """Return where a job of a tenant stands; ``brief``: without its result.

        Raises ``JobNotFoundError``, also for jobs of others.
        """
        found = await self._ask(self._host.store.archive.find, job_id, brief=brief)
        if found is None or not (self._all_jobs or _is_own(found.job, tenant)):
            raise JobNotFoundError(
                f"no job has the id {job_id[:32]!r}; jobs are deleted some time after their end (`keep`)"
            )
        return found

    async def newest(self, tenant: Tenant, status: Any, most: int) -> list[JobStatus]:
        """Return the newest jobs of a tenant."""
        of_whom = None if self._all_jobs else tenant.name
        records = await self._ask(self._host.store.archive.records, status, most=most, tenant=of_whom)
        return [JobStatus.of(record) for record in records]

    async def send_event(self, tenant: Tenant, given: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Keep a delivery of an event for each receiver; return their receipts."""
        return await self._ask(self._host.own_events.send, given, tenant.name)

    async def receiver(self, tenant: Tenant, given: object) -> ReceiverStatus:
        """Return what is known of a receiver of events."""
        return await self._ask(self._host.own_events.receiver, given, tenant.name)

    async def resend_events(self, tenant: Tenant, given: object, since: object) -> int:
        """Have a receiver get what it has missed since a time; return how many events these are."""
        return await self._ask(self._host.own_events.resend, given, since, tenant.name)

    def needs_engine(self, job: Job) -> bool:
        """Tell whether a job's call may only be made in its turn."""
        return self._host.needs_engine(job)

    async def is_busy(self, origin: str) -> bool:
        """Tell whether calls to a destination have to wait for their turn: others do, or an operator wants none."""
        return origin in (self._host.paused or ()) or await self._ask(self._host.store.has_queue, origin)

    async def settle(self, job_id: str, ending: Ending | None, *, due: int = 0, alone: bool = False) -> None:
        """Save what became of the first call of a ``reserved`` job: see ``Embedded.settle``."""
        await self._ask(self._host.settle, job_id, ending, due=due, alone=alone)

    def meaning_of(self, job: Job, answer: Answer) -> AnswerMeaning:
        """Return what the answer to a job's call means."""
        settings = self._host.settings
        judge = settings.terms(job.origin).judge
        return read_answer(*answer, keyed=True, judge=judge, url=job.url, apis=settings.apis)

    def timeout_s(self, job: Job) -> float:
        """Return how long a job's call may take."""
        return job.timeout_ms / 1000 if job.timeout_ms else self._host.settings.terms(job.origin).timeout_s

    async def call(self, job: Job) -> Answer | Failure:
        """Make a job's call at once, beside the queue."""
        request = Request(job.method, job.url, job.headers, job.body, self.timeout_s(job))
        return await asyncio.wrap_future(self._host.call(request))

    async def position(self, job_id: str) -> int | None:
        """Return the place of a job in its queue, 1 for the next; None: it is in no queue."""
        return await self._ask(self._host.store.archive.position, job_id)

    async def attend(self, job_id: str) -> AsyncGenerator[JobEvent | int, None]:
        """Yield all that happens to a job, in order, also what has happened before; and its place in the queue.

        Meanwhile its webhooks wait; when the end was taken they are not sent at all.
        """
        loop = asyncio.get_running_loop()
        events: asyncio.Queue[JobEvent] = asyncio.Queue()

        def on_event(event: JobEvent) -> None:
            loop.call_soon_threadsafe(events.put_nowait, event)

        place, waits, steps = 0, True, JobSteps(job_id)
        elsewhere = self._host.settings.config.in_redis  # another process may make the calls, and tells only the end
        self._host.listen(job_id, on_event, attended=True)
        try:
            record = await self._find(job_id)
            while record is not None:
                for step in await self._missed(steps, record):
                    yield step
                if record.ending is not None:
                    yield end_event(job_id, record.ending)
                    break
                now_at = await self.position(job_id) if waits else None
                if now_at is not None and now_at != place:
                    place = now_at
                    yield place
                try:
                    event = await asyncio.wait_for(events.get(), _LOOKS_S if waits else None)
                except TimeoutError:
                    record = await self._find(job_id) if elsewhere else record
                    continue
                if event.kind == "closed":
                    yield event
                    return
                if event.last or steps.lacks(event.attempt - 1):
                    record = await self._find(job_id)
                    for step in () if record is None else await self._missed(steps, record):
                        yield step
                if event.last:
                    yield event
                    break
                waits = event.kind == "retrying"
                for step in steps.take(event):
                    yield step
            await self.deliver(job_id)
        finally:
            self._host.unlisten(job_id, on_event, attended=True)

    async def deliver(self, job_id: str) -> None:
        """Note that a client has received a result, so that no webhook need carry it."""
        self._host.engine.withdraw(await self._ask(self._host.store.deliver, job_id))

    async def _find(self, job_id: str) -> Record | None:
        return await self._ask(self._host.store.archive.find, job_id)

    async def _missed(self, steps: JobSteps, record: Record) -> Iterable[JobEvent]:
        """Return the steps of a job that are in the store and were not told."""
        if not steps.lacks(record.tries):
            return ()
        notes = dict(await self._ask(self._host.store.archive.notes, record))
        return steps.until(record.tries, notes, ended=record.ending is not None, next_at=record.next_at)

    def events(self, job_id: str) -> AsyncIterator[JobEvent]:
        """Yield the events of a job from now on, up to its end."""
        return follow_async(self._host, job_id)

    async def cancel(self, job_id: str) -> bool:
        """End a job that has not ended; return whether there was one to end."""
        return await self._ask(self._host.cancel, job_id)

    async def retry(self, job_id: str) -> bool:
        """Do a job again that has ended; return whether there was one."""
        return await self._ask(self._host.retry, job_id)

    async def release(self, job_ids: Sequence[str]) -> int:
        """Have jobs of a backup wait for their turn: these, or all that are held."""
        return await self._ask(self._host.release, job_ids)

    async def forget(self, name: str) -> int:
        """Remove all of a user or a tenant."""
        return await self._ask(self._host.forget, name)

    def destinations(self) -> Sequence[DestinationStatus]:
        """Return jobs, calls, pace and routes of each destination. It may take a while."""
        self._check_answers()
        return self._host.destinations()

    async def check(self) -> None:
        """Raise ``StoreError`` if no job can be kept, not even after a wait for a restart."""
        if self._host.settings.config.in_redis:  # it knows, and all threads may wait for it
            self._host.store.check()
        else:
            await asyncio.to_thread(self._host.store.check)

    async def close(self) -> None:
        """Stop the engine; it keeps the jobs that have not ended."""
        await asyncio.to_thread(self._host.close, 0.0)

    async def queues(self) -> dict[str, int]:
        """Return how many destinations have jobs, and how many jobs there are."""
        waiting = await self._unless(self._check_answers, asyncio.to_thread(self._host.store.waiting_by_origin))
        return {"active": len(waiting), "backlog": sum(waiting.values())}

    async def _ask(self, ask: Callable[..., T], *arguments: Any, **options: Any) -> T:
        """Ask the store something in another thread; wait for one that restarts. Raises ``StoreError``."""
        store = self._host.store
        while store.away:  # here, as threads are few
            store.check()
            await asyncio.sleep(_LOOKS_AWAY_S)
        return await self._unless(store.check, asyncio.to_thread(ask, *arguments, **options))

    async def _unless(self, check: Callable[[], None], work: Coroutine[Any, Any, T]) -> T:
        """Return what the store answers, unless ``check`` raises an error before."""
        if not self._host.settings.config.in_redis:  # a file is always there
            return await work
        task = asyncio.ensure_future(work)
        try:
            check()
            while not (await asyncio.wait({task}, timeout=_LOOKS_AWAY_S))[0]:
                check()
            return task.result()
        finally:
            task.cancel()

    def _check_answers(self) -> None:
        if why := self._host.store.away:
            raise StoreError(why)

    async def _within_reach(self, job: Job) -> Job:
        """Leave out the regions without a route of the destination or a worker, unless the job insists on them."""
        if not job.regions or job.region_policy == "strict":
            return job
        there = {route.name for route in self._host.settings.terms(job.origin).routes}
        if self._host.settings.config.in_redis and not there.issuperset(job.regions):
            there |= await self._regions_of_workers()
        regions = tuple(region for region in job.regions if region in there)
        if regions == job.regions:
            return job
        return structs.replace(job, regions=regions, execution_mode=job.execution_mode if len(regions) > 1 else None)

    async def _regions_of_workers(self) -> frozenset[str]:
        now = time.monotonic()
        if now >= self._regions_until:
            archive = cast("RedisReader", self._host.store.archive)
            workers = await self._ask(archive.workers)
            self._regions = frozenset(region for _, _, _, region in workers)
            self._regions_until = now + _LOOKS_S
        return self._regions


def _is_own(job: Job, tenant: Tenant) -> bool:
    """Tell whether a tenant has submitted a job: the deliveries of results are the engine's."""
    return job.tenant == tenant.name and bool(job.event or not job.delivers)
