"""How a request takes a place at one of the app's pools. The adapters and ``FairSemaphore`` call this.

The request is found in a context variable, so the tasks that it starts and its background tasks count for its customer
too. While it waits, the gate keeps the customer's further requests in their queue (``scheduling/room.py``).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Final, Self
from weakref import ref

from ezthrottle_provider.inbound.app_pools.counted_pool import CountedPool
from ezthrottle_provider.inbound.app_pools.usage import snapshot_of_pool
from ezthrottle_provider.inbound.scope import CUSTOMER
from ezthrottle_provider.loops import Signal, is_in_loop
from ezthrottle_provider.monitor.app_pools import describe_app_pool
from ezthrottle_provider.scheduling import UNENFORCED_POOL, Caller, Ticket
from ezthrottle_provider.scheduling.callers import NO_KEY
from ezthrottle_provider.scheduling.fair_turns import Borrower, ClaimState, PlaceClaim

from .admission import RUNNING_REQUEST, Admission

# So often, a request that waits looks whether the reserve has shrunk, or the queue has been switched off.
_REVIEW_S: Final = 0.25
_REPORT_AFTER_S: Final = 1.0
_REPORT_EVERY_S: Final = 60.0


@dataclass(slots=True, eq=False)
class RequestBorrower(Borrower):
    """What the pools know of a request.

    It refers to the request only weakly: a pool would otherwise keep the request's session alive, and with it a leaked
    connection that the garbage collector is to return.
    """

    request: ref[Admission] | None = None
    caller: Caller | None = None  # presumed or named, where that is not the caller of its ticket
    reported: Any = None  # what the app had named when ``caller`` was found
    thread_calls: int = 0
    has_passed: bool = False  # the gate has been told that it has got a place

    def named_account(self) -> str:
        request = None if self.request is None else self.request()
        return "" if request is None else request.named_account()


def borrower_of(request: Admission) -> RequestBorrower:
    borrower: RequestBorrower | None = request.borrower
    if borrower is None:
        borrower = request.borrower = RequestBorrower(request.provider.gate.clock(), request=ref(request))
    return borrower


def ask_for_place(pool: CountedPool, *, joins_line: bool = False) -> PlaceClaim:
    """Ask for a place for the running request. Wait if the claim ``is_waiting``, and always call ``pool.end``."""
    request = RUNNING_REQUEST.get()
    claim = _claim_for(request, pool)
    pool.ask(claim, joins_line=joins_line)
    if request is not None and (ticket := request.ticket) is not None and ticket.flow.customer.pool.room.pacings:
        _note_first_connection(request, ticket, claim)
    return claim


def _note_first_connection(request: Admission, ticket: Ticket, claim: PlaceClaim) -> None:
    """Further requests of a customer that has waited lately may start as its earlier ones get through."""
    borrower = borrower_of(request)
    if borrower.connections and not claim.is_waiting and not borrower.has_passed:
        borrower.has_passed = True
        request.provider.note_pool_pass(ticket, has_waited=False)


def wait_for_place(pool: CountedPool, claim: PlaceClaim, timeout_s: float | None) -> bool:
    """Block until a claim is granted. Return False after the timeout."""
    # The tasks that hold the places cannot return them while their event loop is blocked.
    if is_in_loop() and (pool.has_own_limit or pool.turns.in_use < pool.turns.size):
        pool.overdraw(claim)
        return True

    wakeup = threading.Lock()
    wakeup.acquire()
    with PoolWait(pool, claim, timeout_s, wakeup.release) as wait:
        while step_s := wait.next_step_s():
            wakeup.acquire(timeout=step_s)
    return claim.state is ClaimState.GRANTED


async def wait_for_place_async(
    pool: CountedPool, claim: PlaceClaim, timeout_s: float | None, *, may_overdraw: Callable[[], bool] | None = None
) -> bool:
    """Like ``wait_for_place``, in an event loop. ``may_overdraw`` is asked at times whether to go on without a turn."""
    signal = Signal()
    with PoolWait(pool, claim, timeout_s, signal.wake) as wait:
        while step_s := wait.next_step_s():
            await signal.wait(step_s)
            if may_overdraw is not None and claim.is_waiting and may_overdraw():
                pool.overdraw(claim)
    return claim.state is ClaimState.GRANTED


def _claim_for(request: Admission | None, pool: CountedPool) -> PlaceClaim:
    if request is None:
        return PlaceClaim(Borrower(pool.clock()), None, "", is_limited=False)

    provider = request.provider
    if pool.listed_in is not provider.pool_usage:
        pool.listed_in = provider.pool_usage
        pool.clock = provider.gate.clock
        provider.pool_usage.add(pool)

    borrower = request.borrower or borrower_of(request)
    try:
        caller = _caller_of(request, borrower)
    except Exception as error:  # a bug in the limiter must never take the API down
        provider.reporter.report_failure("identify", error)
        caller = None

    is_limited = caller is not None and _is_enforced(request)
    claim = PlaceClaim(borrower, caller, request.policy.route, is_limited)
    if not provider.config.reserve:
        claim.may_use_reserve = True
    return claim


def _caller_of(request: Admission, borrower: RequestBorrower) -> Caller | None:
    """Return the customer that the app has named for a request, or else the one that it is presumed to be of."""
    provider = request.provider
    ticket = request.ticket
    if ticket is None:
        if request.bypasses_queue():
            return None
        if borrower.caller is None:
            borrower.caller = provider.directory.presumed_caller(request.scope)
        return borrower.caller

    queued_as = ticket.caller
    reported = None if ticket.context.app_values is None else ticket.context.app_values.get(CUSTOMER)
    if reported is None and queued_as.key == NO_KEY:
        if borrower.caller is None:
            borrower.caller = provider.directory.with_credential(queued_as, request.scope)
        return borrower.caller
    if reported is None or reported == queued_as.reported_customer or not provider.learns_customers:
        return queued_as
    if reported is not borrower.reported:
        named = provider.auto_identify.caller_of(reported, queued_as, request.scope)
        borrower.caller = replace(named, key=(borrower.caller or queued_as).key)
        borrower.reported = reported
    return borrower.caller


def _is_enforced(request: Admission) -> bool:
    provider = request.provider
    if not provider.enforce or provider.is_off or not provider.config.fair_pools:
        return False
    # In a rollout, only its ticket shows whether a request is selected.
    return request.policy.pool != UNENFORCED_POOL and (request.ticket is not None or provider.rollout is None)


class PoolWait:
    """One wait for a place. The gate knows of it until the block ends."""

    def __init__(
        self, pool: CountedPool, claim: PlaceClaim, timeout_s: float | None, wake: Callable[[], object]
    ) -> None:
        self._pool = pool
        self._claim = claim
        self._request = RUNNING_REQUEST.get()
        self._timeout_s = inf if timeout_s is None else timeout_s
        self._began_at = time.monotonic()
        self._steps_s = 0.0  # the sum of the steps so far, which a simulated event loop takes no time for
        self._paced: Ticket | None = None
        claim.wake = wake

    def __enter__(self) -> Self:
        return self

    def next_step_s(self) -> float:
        """Return for how long to wait for ``wake`` before the next call; 0 if the wait is over."""
        if self._claim.is_waiting:
            if self._steps_s:
                self._review()
            else:
                self._begin()
        if not self._claim.is_waiting:
            return 0.0

        waited_s = max(self._steps_s, time.monotonic() - self._began_at)
        step_s = max(0.0, min(_REVIEW_S, self._timeout_s - waited_s))
        self._steps_s += step_s
        return step_s

    def __exit__(self, *details: object) -> None:
        if self._request is not None and self._paced is not None:
            self._request.provider.note_pool_pass(self._paced, has_waited=True)

    def _begin(self) -> None:
        request = self._request
        pool = self._pool
        if request is None or not self._claim.is_limited:
            return

        provider = request.provider
        pool.turns.unverified_share = provider.config.unverified_share
        # The request that has made a nested call may hold a connection, and waits for this one.
        if provider.is_nested_call(request.scope):
            pool.privilege(self._claim)
        elif request.ticket is not None and not pool.turns.is_alone(pool.clock(), self._claim):
            self._paced = request.ticket
            borrower_of(request).has_passed = True
            provider.note_pool_wait(request.ticket, frozenset(pool.routes))

    def _review(self) -> None:
        request = self._request
        pool = self._pool
        pool.review()
        if request is None:
            return

        provider = request.provider
        # While all threads of a server wait here, no request ends that would make the gate tick.
        provider.gate.tick_from_thread()
        if self._claim.is_limited and not _is_enforced(request):
            pool.privilege(self._claim)

        now = pool.clock()
        if self._steps_s >= _REPORT_AFTER_S and now - pool.reported_at >= _REPORT_EVERY_S:
            pool.reported_at = now
            snapshot = snapshot_of_pool(pool, provider.directory.reclassify)
            provider.reporter.hint("W056", describe_app_pool(snapshot, provider.name_of))
