"""Orders: of the jobs with one ``order_key`` only the first waits for its turn, and the others for a time that never
comes. Its end gives the next one its time, in the same write.

An older version ends a job and knows nothing of those behind it. They wait until one that does has seen that end.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from .work import CANCELLED

if TYPE_CHECKING:
    from .job import Job
    from .records import Ending

__all__ = ["is_missed", "may_be_ordered", "stops", "tell_of_stop"]

_log = logging.getLogger(__name__)


def may_be_ordered(job: Job) -> bool:
    """Tell whether a job has an order key, or was not read."""
    return bool(job.order_key) or not job.url


def stops(ending: Ending) -> bool:
    """Tell whether an end stops the order key of a job with ``order_stops``."""
    return not ending.ok and ending.reason != CANCELLED


def is_missed(job: Job, ending: Ending) -> bool:
    """Tell whether a job is an event that its receiver did not get."""
    return bool(job.event) and stops(ending)


def tell_of_stop(job_id: str) -> None:
    """Say in the log how to go on."""
    _log.warning(
        "job %(id)s has failed, and those behind it with its order_key wait. `ezthrottle jobs retry %(id)s` tries it "
        "again, `ezthrottle jobs release %(id)s` goes on without it",
        {"id": job_id},
    )
