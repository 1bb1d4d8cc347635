"""Sending events of one's own with an engine of this process. Each function waits for the store."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from ezthrottle_provider.errors import JobError
from ezthrottle_provider.outbound.jobs.own_events import parse_event, parse_receiver
from ezthrottle_provider.outbound.jobs.parsing import millis_of

if TYPE_CHECKING:
    from ezthrottle_provider.outbound.jobs.results import ReceiverStatus

    from .embedded import Embedded

__all__ = ["EventSending"]

_FRESH_S: Final = 1.0


class EventSending:
    """Takes what a user or a ``tenant`` has given. Raises ``JobError``, and what ``Embedded.submit`` does."""

    def __init__(self, host: Embedded) -> None:
        self._host = host
        self._receivers = host.engine.receivers

    def send(self, given: Mapping[str, Any], tenant: str = "") -> list[dict[str, Any]]:
        """Keep a delivery for each receiver, all or none; return their receipts."""
        jobs, secrets = parse_event(given, tenant, time.time()), self._host.secrets
        unsigned = next((place for place, job in enumerate(jobs) if not job.secrets), None)
        if unsigned is not None and not secrets.current(tenant):
            secrets.refresh()
            if not secrets.current(tenant):
                raise JobError(f"receivers[{unsigned}]", 'needs a "secret", as there is no webhook secret to sign with')
        self._receivers.refresh(_FRESH_S)
        states = [self._receivers.status(job).state for job in jobs]
        return [
            {"job_id": job_id, "event_id": job.delivers, "status": "queued", "receiver": state}
            | ({"duplicate": True} if duplicate else {})
            for job, state, (job_id, duplicate) in zip(
                jobs, states, self._host.submit(jobs) if jobs else (), strict=True
            )
        ]

    def receiver(self, given: object, tenant: str = "") -> ReceiverStatus:
        """Return what is known of a receiver."""
        receiver = parse_receiver(given, tenant)
        self._host.check()
        self._receivers.refresh()
        return self._receivers.status(receiver)

    def resend(self, given: object, since: object, tenant: str = "") -> int:
        """Have a receiver get events again, and those that it has missed since a time; return how many these are."""
        receiver, since_ms = parse_receiver(given, tenant), millis_of(0 if since is None else since)
        if not isinstance(since_ms, int) or isinstance(since_ms, bool) or not 0 <= since_ms <= 2**53:
            raise JobError("since", "must be a time in seconds or milliseconds since the epoch")
        self._host.check()
        self._receivers.revive(receiver)
        return sum(map(self._host.store.retry, self._host.store.missed(receiver, since_ms)))
