"""Functions that the config names, and that may take their time: most of all those for the headers of a call."""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Any, Final

from multidict import CIMultiDict, CIMultiDictProxy

from ezthrottle_provider.errors import JobError
from ezthrottle_provider.instrumentation import describe_error
from ezthrottle_provider.outbound.jobs.parsing import headers_of_receiver

if TYPE_CHECKING:
    from ezthrottle_provider.outbound.jobs.job import Pairs
    from ezthrottle_provider.outbound.jobs.work import PendingJob
    from ezthrottle_provider.outbound.settings import DestinationTerms

__all__ = ["Credentials", "UserCall", "call_function"]

_log = logging.getLogger(__name__)

_THREADS: Final = 16  # for each destination: one whose function hangs takes none from others
_REPEATED_S: Final = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class UserCall:
    """A call that is about to be made. ``refused`` are the headers that were returned for it and met a 401."""

    user: str
    tenant: str
    method: str
    url: str = field(repr=False)
    headers: Mapping[str, str] = field(repr=False)
    body: bytes = field(repr=False)
    refused: Mapping[str, str] = field(repr=False)


class Credentials:
    """Asks the ``headers`` functions of destinations. For the engine's thread."""

    def __init__(self) -> None:
        self._threads: dict[int, ThreadPoolExecutor] = {}  # by the function
        self._logged_at = -inf

    async def ask(self, terms: DestinationTerms, work: PendingJob, refused: Pairs = ()) -> Pairs | None:
        """Return the headers for the call of a job; None: the function has failed."""
        function, job = terms.headers, work.job
        assert function is not None
        call = UserCall(
            user=job.user_id,
            tenant=job.tenant,
            method=job.method,
            url=job.url,
            headers=CIMultiDictProxy(CIMultiDict(job.headers_with(work.id))),
            body=job.body,
            refused=CIMultiDictProxy(CIMultiDict(refused)),
        )
        if id(function) not in self._threads:
            self._threads[id(function)] = ThreadPoolExecutor(_THREADS, "ezthrottle-headers")
        try:
            returned = await call_function(function, call, terms.timeout_s, self._threads[id(function)])
            return headers_of_receiver("headers", returned)
        except Exception as error:  # it is the user's
            if time.monotonic() - self._logged_at >= _REPEATED_S:
                self._logged_at = time.monotonic()
                why = f"its {error}" if isinstance(error, JobError) else describe_error(error)
                _log.error("the function for the headers of %s failed, so its jobs wait: %s", job.origin, why)
            return None

    def close(self) -> None:
        """End the threads."""
        for threads in self._threads.values():
            threads.shutdown(wait=False, cancel_futures=True)


async def call_function(
    function: Callable[..., Any], argument: object, timeout_s: float, threads: ThreadPoolExecutor | None = None
) -> Any:
    """Return what a function does, in a thread or as a coroutine. Raises what it does, and ``TimeoutError``."""
    async with asyncio.timeout(timeout_s):
        if inspect.iscoroutinefunction(function):
            return await function(argument)
        returned = await asyncio.get_running_loop().run_in_executor(threads, function, argument)
        return await returned if inspect.isawaitable(returned) else returned
