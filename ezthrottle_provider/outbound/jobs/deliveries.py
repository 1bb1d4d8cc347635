"""Webhooks: a result is delivered by jobs like any other, made in the same write that keeps the result.

So a crash between the two is impossible, each receiver has a queue and a pace of its own, and one that is down gets its
results for a day; what it never took can be listed and sent again.
"""

from __future__ import annotations

import secrets
import time
from itertools import repeat
from typing import TYPE_CHECKING, Any, Final

import msgspec

from .bodies import packed
from .job import UNTIL_DONE, Job, Pairs, RetryPolicy
from .records import JobLink

if TYPE_CHECKING:
    from ezthrottle_provider.outbound.jobs.work import PendingJob

    from .records import Ending

__all__ = ["HOLD_MS", "deliveries", "delivery", "outcome_of"]

HOLD_MS: Final = 5_000
"""How long webhooks wait while a client reads the result from an open stream: more than it takes to write it there."""

_POLICY: Final = RetryPolicy(max_retries=UNTIL_DONE)


def delivery(url: str, headers: Pairs, body: bytes, **fields: Any) -> Job:
    """Return a job that carries JSON to a receiver, which may have headers of its own."""
    if not any(name.lower() == "content-type" for name, _ in headers):
        headers = (("Content-Type", "application/json"), *headers)
    return Job(url=url, method="POST", headers=headers, body=body, retry_policy=_POLICY, **fields)


def deliveries(work: PendingJob, ending: Ending, *, hold_ms: int = 0) -> list[tuple[Job, JobLink]]:
    """Return the jobs that carry a result to its webhooks, each with whether it has a vote.

    They start ``hold_ms`` from now.
    """
    job = work.job
    body = msgspec.json.encode(_result_of(job, job.known_as or work.id, ending))
    result_id = secrets.token_hex(16)  # not the job's: one that is run again has another result
    now_ms = int(time.time() * 1000)
    return [
        (
            delivery(
                webhook.url,
                headers,
                body,
                retry_at=now_ms + hold_ms if hold_ms else None,
                delivers=work.id,
                known_as=result_id,
                tenant=job.tenant,
            ),
            JobLink.VOTES if webhook.has_quorum_vote else JobLink.DELIVERS,
        )
        for webhook, headers in zip(job.webhooks, job.receiver_headers or repeat(()), strict=False)
    ]


def outcome_of(job_id: str, ending: Ending) -> dict[str, Any]:
    """Return how a job ended, in the form of the self-hosted servers."""
    if ending.reason:
        outcome: dict[str, Any] = {"job_id": job_id, "status": "failed", "reason": ending.reason}
    else:
        outcome = {"job_id": job_id, "status": "completed"}
    if ending.status:  # a job that failed may have an answer too, the last one
        headers, rest = _packed(ending)
        outcome |= {"response_status": ending.status, "response_headers": headers, **rest}
    return outcome


def _result_of(job: Job, job_id: str, ending: Ending) -> dict[str, Any]:
    """Return what a webhook carries: the full form, or that of the self-hosted servers for jobs from their API."""
    key = job.idempotent_key or job_id
    if job.brief:
        return {**outcome_of(job_id, ending), "idempotent_key": key, "metadata": job.metadata}
    headers, rest = _packed(ending)
    result = {
        "job_id": job_id,
        "idempotent_key": key,
        "status": "success" if ending.ok else "failed",
        "response": {"status_code": ending.status, "headers": headers, **rest},
        "metadata": job.metadata,
    }
    return {**result, "reason": ending.reason} if ending.reason else result


def _packed(ending: Ending) -> tuple[dict[str, str], dict[str, Any]]:
    """Return the headers of an answer, and its body with the single values of headers that came repeatedly.

    Those of Set-Cookie cannot be told apart when they are joined, as RFC 9110, 5.3 allows for all others.
    """
    named: dict[str, tuple[str, list[str]]] = {}
    for name, value in ending.headers:
        named.setdefault(name.lower(), (name, []))[1].append(value)
    headers = {name: ", ".join(values) for name, values in named.values()}
    repeated = {name: values for name, values in named.values() if len(values) > 1}
    kind = ", ".join(named["content-type"][1]) if "content-type" in named else ""
    return headers, {**({"repeated_headers": repeated} if repeated else {}), **packed(ending.body, kind)}
