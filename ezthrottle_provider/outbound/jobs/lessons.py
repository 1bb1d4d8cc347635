"""Lessons: what one answer teaches, read in the same way for a job and for a call of another HTTP client."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from http import HTTPStatus
from typing import TYPE_CHECKING, NamedTuple

from ezthrottle_provider.outbound.pacing.rate_headers import parse_rate_limit_headers

from .answers import TOO_LARGE, AnswerMeaning, read_answer
from .subjects import subject_of

if TYPE_CHECKING:
    from ezthrottle_provider.outbound.pacing.budgets import Cost
    from ezthrottle_provider.outbound.pacing.limits import RateLimitInfo
    from ezthrottle_provider.outbound.pacing.pauses import Pauses

    from .answers import Judge
    from .apis import Apis
    from .job import Job

__all__ = ["Lesson", "read_lesson"]


class Lesson(NamedTuple):
    """What an answer with a ``status`` means for its ``job``, and what it says of the calls to come."""

    job: Job
    status: int
    meaning: AnswerMeaning
    info: RateLimitInfo

    def teach(self, pauses: Pauses, now: float, *, took_s: float, backoff_s: float) -> None:
        """Have the calls wait that it is about; at most ``backoff_s`` after a refusal that names no time."""
        meaning, asked_s = self.meaning, self.info.wait_s
        pauses.answered(now, took_s, self.info, is_success=self.status < HTTPStatus.BAD_REQUEST and not meaning.limited)
        if meaning.limited:
            subject = subject_of(self.job)
            pauses.refused(now, subject, meaning.about, took_s=took_s, asked_s=asked_s, backoff_s=backoff_s)
            return
        if pauses.notes and meaning.served == "yes" and self.status < HTTPStatus.INTERNAL_SERVER_ERROR:
            pauses.served(now, subject_of(self.job), took_s=took_s)
        if asked_s is not None:
            pauses.pause(now, asked_s)


def read_lesson(
    job: Job,
    status: int,
    headers: Sequence[tuple[str, str]],
    body: bytes,
    *,
    now: float,
    apis: Apis,
    judge: Judge | None,
    keyed: bool,
    repeated: bool,
    cost: Cost | None = None,
) -> Lesson:
    """Read the answer to a call that was estimated to ``cost`` so much; ``now`` in seconds since the epoch."""
    meaning = read_answer(status, headers, body, keyed=keyed, repeated=repeated, judge=judge, url=job.url, apis=apis)
    # Some refuse with a 200, whose Retry-After would hold up no other call.
    told = HTTPStatus.TOO_MANY_REQUESTS if meaning.limited else status
    info = parse_rate_limit_headers(headers, now=now, status=told, daily=apis.at(job.origin).daily)
    if meaning.limited and cost and any(left.is_too_small(cost) for left in info.budgets):
        meaning = TOO_LARGE
    if meaning.about == "size":
        info = replace(info, wait_s=None)
    elif meaning.limited:
        named_s = meaning.wait_s if meaning.corrects or info.wait_s is None else info.wait_s
        info = replace(info, wait_s=named_s or meaning.pause_s)
        if info.account_queue is not None or job.delivers:  # this library limits keys, and a receiver has its own queue
            meaning = replace(meaning, about="key")
    return Lesson(job, status, meaning, info)
