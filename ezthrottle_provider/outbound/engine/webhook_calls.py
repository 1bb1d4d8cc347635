"""What an engine does before and after the call of a delivery: it asks, and notes, how the receiver is."""

from __future__ import annotations

import asyncio
import logging
import time
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from ezthrottle_provider.errors import StoreError
from ezthrottle_provider.instrumentation import describe_error
from ezthrottle_provider.outbound.http.transport import TOO_LATE, Answer, Failure
from ezthrottle_provider.outbound.jobs.retries import RECEIVER_GONE, RECEIVER_PAUSED

from .user_functions import call_function

if TYPE_CHECKING:
    from ezthrottle_provider.outbound.jobs.job import Job, Pairs
    from ezthrottle_provider.outbound.jobs.work import PendingJob
    from ezthrottle_provider.outbound.settings import Settings
    from ezthrottle_provider.outbound.stores.interface import Store
    from ezthrottle_provider.outbound.webhooks.receivers import Receivers

__all__ = ["WebhookCalls"]

_log = logging.getLogger(__name__)

_REASONS: Final = {"gone": RECEIVER_GONE, "paused": RECEIVER_PAUSED}


class WebhookCalls:
    """For the engine's thread."""

    def __init__(self, store: Store, settings: Settings, receivers: Receivers) -> None:
        self._store = store
        self._settings = settings
        self._receivers = receivers

    async def refusal(self, delivery: Job) -> str:
        """Return the reason for which a delivery ends without a call; empty: there is none."""
        if self._receivers.status(delivery).state not in _REASONS:
            return ""
        await asyncio.to_thread(self._receivers.refresh)  # somebody may have asked to try it again
        return _REASONS.get(self._receivers.status(delivery).state, "")

    async def headers(self, work: PendingJob) -> Pairs:
        """Return the headers of a receiver that has refused a delivery which an older version made without them."""
        job = work.job
        if job.execute_before is None or not work.tries:  # only they give a delivery a deadline
            return ()
        record = await asyncio.to_thread(self._store.archive.find, job.delivers, brief=True)
        given = zip(record.job.webhooks, record.job.receiver_headers, strict=False) if record else ()
        return next((headers for webhook, headers in given if webhook.url == job.url), ())

    async def note(self, work: PendingJob, outcome: Answer | Failure) -> None:
        """Learn from a call, before the next one is made."""
        job, receivers, now = work.job, self._receivers, time.time()
        status = outcome.status if isinstance(outcome, Answer) else 0
        since = work.called_at / 1000 or now
        is_stopped = False
        try:
            if status == HTTPStatus.GONE:
                is_stopped = await asyncio.to_thread(receivers.add_gone, job)
            elif not job.event or outcome is TOO_LATE:
                pass
            elif HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
                if receivers.status(job).state == "failing":
                    await asyncio.to_thread(receivers.revive, job)
            elif receivers.is_news(job, since, now):
                is_stopped = await asyncio.to_thread(receivers.add_failure, job, since, now)
        except StoreError as error:  # its next answer will say it again
            _log.warning("the answer of a webhook's receiver could not be noted: %s", error)
        if is_stopped and job.event:
            await self._tell(job)

    async def _tell(self, delivery: Job) -> None:
        status = self._receivers.status(delivery)
        _log.warning(
            "a receiver of events at %s is %s: `resend_events` sends what it misses", delivery.origin, status.state
        )
        function = self._settings.on_receiver_paused()
        try:
            if function is not None:
                await call_function(function, status, self._settings.config.timeout)
        except Exception as error:  # it is the user's
            _log.warning("`on_receiver_paused` failed: %s", describe_error(error))
