"""Requests that wait for their customers' background tasks count against ``max_queue_total``."""

from threading import RLock

import pytest

from ezthrottle_provider.inbound.concurrency.background_work import BackgroundWork
from ezthrottle_provider.loops import Signal
from ezthrottle_provider.scheduling import Scheduler

pytestmark = pytest.mark.unit


async def test_held_requests_of_all_customers_are_bounded_and_free_their_places():
    work = BackgroundWork(Scheduler(slots=1, max_queue_total=2), RLock(), lambda event: None)
    requests = {account: Signal() for account in "abc"}
    assert [True, True, False] == [work.hold(account, "POST /", request) for account, request in requests.items()]

    work.unhold("a", requests["a"])
    assert [True, False] == [work.hold(account, "POST /", requests[account]) for account in "ca"]
