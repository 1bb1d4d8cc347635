"""Old import path of names that are now in ``outbound.jobs.results`` and ``errors``; kept for compatibility."""

from ezthrottle_provider.errors import JobFailedError, JobNotFoundError

from .jobs.results import DestinationStatus, JobStatus, Result

__all__ = ["DestinationStatus", "JobFailedError", "JobNotFoundError", "JobStatus", "Result"]
