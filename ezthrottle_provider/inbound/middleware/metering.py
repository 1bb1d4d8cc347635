"""Charges one request to the quotas of whoever turns out to have sent it.

If the app names its customers itself (``auto_identify.py``), the queue can only *presume* the caller of a request that
arrives: its address, or the account that its key had last time. Four rules keep the quotas right:

1. The charge to a presumed caller is a *hold*, known to this process only. If the app names another account, the hold
   is cancelled and that account is charged, or the request is rejected there and then. Else the response confirms it.
2. If only holds use up an address's quota, a request waits for them: they may be the first requests of customers.
3. If a presumed caller's quota is used up, a request that could be someone else's runs *on probation*. If the app names
   nobody else, its response is replaced by the 429, and that caller gets no more probation in this period.
4. Once ``set_customer`` or ``take_quota`` has raised, the error response is replaced by the 429 too, whichever handler
   or middleware has caught the exception.

A 429 says that the request had no effect. So once the handler of a request with an unsafe method has run, the request
keeps its response, whatever the status, and is counted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from http import HTTPStatus
from typing import Any, Final

from ezthrottle_provider.errors import QuotaExceededError
from ezthrottle_provider.inbound.identity.key_owners import AUTH_FAILURES
from ezthrottle_provider.inbound.provider import Provider
from ezthrottle_provider.inbound.quotas.charging import NO_SHORTAGE, Shortage
from ezthrottle_provider.inbound.quotas.counters import Presumption
from ezthrottle_provider.inbound.quotas.store import is_customer
from ezthrottle_provider.inbound.refusals import PAUSED_RETRY_AFTER_S, Refusal
from ezthrottle_provider.inbound.routes import RoutePolicy
from ezthrottle_provider.inbound.scope import Scope, User, reported_customer
from ezthrottle_provider.scheduling import Caller, Ticket

from . import limit_checks
from .steps import Steps

_HOLD_WAITS_S: Final = (0.002, 0.004, 0.008, *[0.016] * 300)  # between attempts under rule 2; 5 s in all
_SYNC_WAITS_S: Final = (0.002,) * 150  # ``take`` waits about 0.3 s for Redis, and then decides on the local counts
_SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})  # RFC 9110, section 9.2.1
_NO_EFFECT: Final = (
    'set_customer has no effect, because the config identifies callers: remove resolve, trust_keys or identify = "ip"'
)
_NO_WAIT: Final = (
    "set_customer was called in an event loop, and a quota with a strategy has to ask Redis. An unsafe request blocks "
    "the loop for that, and a safe one may run before it is rejected: use await set_customer_async(...)"
)


class Meter:
    """The quota charges of one request. Call ``check``; with a slot ``attach`` and ``start``; ``settle``; ``close``."""

    ticket: Ticket  # set by ``attach``

    # Class-level defaults, which cost nothing until a request sets them.
    refusal: Refusal | None = None  # what was raised in the handler
    would_reject = False  # a dry run has reported the request; it is charged nothing, as if it had been rejected
    has_handler_run = False  # set by adapters that can tell; only middleware and response hooks are left to run
    _reported: Any = None  # what the app or the framework has last named
    _is_named = False  # the caller is certain, because the app has called ``set_customer``
    _presumption: Presumption | None = None  # set while the charges are holds
    _probation_s = 0.0  # on probation: the wait that the quota asks for
    _is_deferred = False  # quotas with a strategy have yet to be counted in Redis
    _may_be_caught = False  # ``refusal`` comes from ``take_quota``, to which the app may respond as it likes
    _is_charged = False  # the request has charges or holds, so the usage report has it or will
    _is_over = False  # the response has begun, so it is too late to reject

    def __init__(self, provider: Provider, scope: Scope, policy: RoutePolicy, caller: Caller) -> None:
        self._provider = provider
        self._scope = scope
        self._policy = policy
        self.queued_as = self.caller = caller
        if caller.quota:
            provider.enable_quotas()
        if provider.learns_customers and (reported := reported_customer(scope)) is not None:
            self.caller = self._caller_of(reported, is_named=not isinstance(reported, User))

    @property
    def is_safe(self) -> bool:
        """Whether the request's method promises that it has no effect, so that its response may be replaced."""
        return self._scope.get("method") in _SAFE_METHODS

    @property
    def _has_had_effect(self) -> bool:
        return self.has_handler_run and not self.is_safe

    def check(self) -> Refusal | None:
        """Return a refusal if a quota is used up, before the request queues."""
        wait_s = self._known_wait_s(self._presume())
        if wait_s is None:
            return None
        self._provider.directory.expire_key(self._scope)  # look the key up again: the customer may have upgraded
        return self._reject(wait_s)

    def attach(self, ticket: Ticket) -> None:
        self.ticket, ticket.meter, ticket.quota_charges = ticket, self, []

    def start(self) -> Steps[Refusal | None]:
        """Charge a request that has its slot. Return a refusal if it must not run."""
        shortage = yield from self._charge()
        if shortage.is_temporary:
            for wait_s in _HOLD_WAITS_S:
                yield wait_s
                if not (shortage := (yield from self._charge())).is_temporary:
                    break
        return self._reject(shortage.wait_s) if shortage.wait_s else None

    def name(self, reported: Any, *, may_wait: bool = True, is_call: bool = False) -> Steps[None]:
        """Move the charges to a customer or ``User``. Raises ``QuotaExceededError``.

        ``is_call`` means that ``set_customer`` was called, and not that the name was found in the request.
        """
        provider, is_named = self._provider, not isinstance(reported, User)
        if not is_call and (self._is_named or reported == self._reported):
            return
        if not provider.learns_customers:
            if is_call and self.caller.account != f"id:{getattr(reported, 'id', reported)}":
                provider.warn_once("W041", _NO_EFFECT)
            return
        if self._has_had_effect:  # too late to reject; ``settle`` moves the charges
            return
        if is_call:
            provider.auto_identify.record_naming(self._policy.route, is_named=True)
        wait_s = yield from self._move(reported, is_named=is_named, may_wait=may_wait)
        if wait_s and (refusal := self._reject(wait_s, in_handler=True)) is not None:
            self.refusal, self._may_be_caught = refusal, False
            raise QuotaExceededError(refusal)

    def take(self, amounts: Mapping[str, int], *, may_wait: bool) -> Steps[None]:
        """Charge amounts by unit to the caller: all of them, or none. Raises ``QuotaExceededError``."""
        provider = self._provider
        quotas = provider.quotas
        is_enforced = self._is_selected() and not self._has_had_effect
        reservations = quotas.reserve(self.ticket, amounts, is_enforced=is_enforced)
        sharing = provider.sharing()
        if may_wait and is_enforced and provider.enforce and sharing is not None and not sharing.alone:
            for wait_s in _SYNC_WAITS_S:
                if quotas.is_synced(reservations):
                    break
                yield wait_s
        retry_s = quotas.commit(self.ticket, reservations, is_enforced=is_enforced)
        if retry_s is not None and (refusal := self._reject(retry_s, in_handler=True)) is not None:
            provider.directory.expire_key(self._scope)
            self.refusal, self._may_be_caught = refusal, True
            raise QuotaExceededError(refusal)

    def needs_settling(self) -> bool:
        """Note that the response begins, and return whether ``settle`` has anything to do."""
        is_certain = (self._is_named and not self._is_deferred) or not self._provider.learns_customers
        self._is_over |= is_certain and self.refusal is None and not self.would_reject
        return not self._is_over

    def settle(self, status: int) -> Steps[Refusal | None]:
        """Make the charges final, as the response begins. Return the refusal to send in its place, if any."""
        if self.refusal is not None:
            self.close()
            return self.refusal if self._is_caused_by_refusal(status) else None

        refusal = None
        if wait_s := (yield from self._catch_up(status)):
            if self.is_safe and self._is_selected():
                self._provider.quotas.cancel(self.ticket, failed=self._presumption)
                self._presumption = None
                self._is_charged = False
                refusal = self._reject(wait_s, in_handler=True)
            elif not self._is_charged:
                yield from self._charge_above_quota()
        self.close()
        return refusal

    def _is_caused_by_refusal(self, status: int) -> bool:
        """Return whether a response is what an error handler has made of our exception (rule 4).

        Any other response comes from an app that has caught the exception and gone on.
        """
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            return True
        if self._may_be_caught or status == HTTPStatus.TOO_MANY_REQUESTS:
            return False
        return self.is_safe or status in AUTH_FAILURES

    def _charge_above_quota(self) -> Steps[None]:
        """Count a request whose customer was named too late for a rejection."""
        quotas = self._provider.quotas
        charge = partial(quotas.charge, self.caller, self.ticket, self._policy.quota, enforces=False)
        if quotas.may_block(self.caller, self._policy.quota):
            yield from self._in_thread(charge)
        else:
            charge()

    def close(self) -> None:
        """Confirm the holds that remain. Idempotent."""
        if self.would_reject and not self._is_over and not self._is_charged:
            self._provider.quotas.count_request(self.caller, over_quota=True)
        self._is_over = True
        presumption, self._presumption = self._presumption, None
        if presumption is not None:
            has_failed = bool(self._probation_s) or not is_customer(self.caller)
            self._provider.quotas.confirm(self.ticket, failed=presumption if has_failed else None)

    def _catch_up(self, status: int) -> Steps[float]:
        """Apply what is known only now, at the response. Return the wait if the request is above a quota."""
        wait_s, reported = 0.0, reported_customer(self._scope)
        is_named = not isinstance(reported, User)
        if reported is not None and reported != self._reported and (is_named or not self._is_named):
            wait_s = yield from self._move(reported, is_named=is_named, may_wait=True)
        if self._is_deferred:
            wait_s = (yield from self._in_thread(partial(self._provider.quotas.count_rates, self.ticket))).wait_s
        if self._presumption is not None and is_customer(self.caller) and status < 400:
            self._provider.auto_identify.record_naming(self._policy.route, is_named=False)
        return wait_s or self._probation_s

    def _move(self, reported: Any, *, is_named: bool, may_wait: bool) -> Steps[float]:
        """Charge whom the app has named instead of the current caller. Return the wait if its quota is used up."""
        quotas, before = self._provider.quotas, self.caller
        caller = self._caller_of(reported, is_named=is_named)
        is_same = (caller.account, caller.tier, caller.quota) == (before.account, before.tier, before.quota)
        if is_same and self._is_charged and not (is_named and self._probation_s):
            if is_named and self._presumption is not None:
                self._presumption = None
                quotas.confirm(self.ticket)
            return 0.0
        quotas.cancel(self.ticket)
        self.caller, self.refusal, self._probation_s = caller, None, 0.0
        if (cached := self.ticket.flow.customer.context) is not None:
            cached.expires_at = 0.0  # the headers that its queue has cached lack this account's quotas
        return (yield from self._charge(may_wait=may_wait)).wait_s

    def _caller_of(self, reported: Any, *, is_named: bool) -> Caller:
        self._reported = reported
        self._is_named |= is_named
        caller = self._provider.auto_identify.caller_of(reported, self.queued_as, self._scope)
        if caller.quota:
            self._provider.enable_quotas()
        return caller

    def _charge(self, *, may_wait: bool = True) -> Steps[Shortage]:
        """Charge the caller, unless it is paused, or a quota is used up and gives no probation."""
        provider, ticket, caller, route = self._provider, self.ticket, self.caller, self._policy.quota
        quotas, presumption = provider.quotas, self._presume()
        ticket.caller, ticket.quota_charges = caller, []
        self._presumption, self._is_charged = None, False
        if self.would_reject:
            return NO_SHORTAGE
        if limit_checks.is_paused(provider, caller) and not self._is_over and self._is_selected():
            return Shortage(PAUSED_RETRY_AFTER_S)
        needs_redis = quotas.may_block(caller, route)
        would_block_loop = needs_redis and not may_wait
        if would_block_loop:
            provider.warn_once("W041", _NO_WAIT)
        # Only a safe request can still be rejected after its handler. Any other has to ask Redis now.
        is_deferred = self._is_deferred = would_block_loop and self.is_safe
        if would_block_loop and not is_deferred and (wait_s := self._known_wait_s(presumption)):
            return Shortage(wait_s)

        def consume() -> Shortage:
            is_enforced = not self._is_over and self._is_selected()
            shortage = quotas.charge(caller, ticket, route, presumption, enforces=is_enforced, defers=is_deferred)
            if shortage.is_temporary and not provider.enforce:  # a dry run delays nobody
                shortage = quotas.charge(caller, ticket, route, presumption, enforces=False)
            if shortage.wait_s and not shortage.gets_probation:
                return shortage
            self._presumption, self._probation_s, self._is_charged = presumption, shortage.wait_s, True
            if self._is_over:  # the request was cancelled while this ran in a thread
                self.close()
            return NO_SHORTAGE

        shortage = (yield from self._in_thread(consume)) if needs_redis and may_wait else consume()
        provider.has_custom_costs |= quotas.has_post_paid  # a decorator or a ``Customer`` may have added such a quota
        return shortage

    def _known_wait_s(self, presumption: Presumption | None) -> float | None:
        """Return the seconds until a retry, if this process knows without Redis that a quota rejects the request."""
        if self._is_over or not self._is_selected():
            return None
        return self._provider.quotas.check(self.caller, self._policy.quota, self._policy.route, presumption)

    def _in_thread(self, function: Callable[[], Shortage]) -> Steps[Shortage]:
        results: list[Shortage] = []
        yield lambda: results.append(function())
        return results[0]

    def _presume(self) -> Presumption | None:
        """Return what is known about a caller that the app may yet replace; None if the caller is certain."""
        provider = self._provider
        if self._is_named or self._is_over or not provider.learns_customers:
            return None
        identify, scope = provider.auto_identify, self._scope
        is_http = "method" in scope  # a WebSocket gets no probation, because its handshake cannot be replaced
        if not is_customer(self.caller):
            return Presumption(provider.directory.credential_kind(scope) if is_http else "", identify.has_customers)
        is_named_here = identify.is_named_on(self._policy.route)
        if is_named_here is False:
            return None
        if not identify.has_naming:  # this request may be the first to call ``set_customer``
            is_harmless = self.is_safe or identify.is_new(self.caller)
            if not is_harmless or provider.quotas.is_exact(self.caller, self._policy.quota):
                return None
        return Presumption("account" if is_http else "", bool(is_named_here))

    def _is_selected(self) -> bool:
        """Return whether quotas apply to the caller: they do not while the queue is off, nor outside a rollout."""
        rollout = self._provider.rollout
        return rollout is None or (not self._provider.is_off and rollout.is_enforced(self.caller, self._policy))

    def _reject(self, wait_s: float, *, in_handler: bool = False) -> Refusal | None:
        """Report a rejection. Return its refusal, or None in a dry run, which reports each request only once."""
        if self.would_reject:
            return None
        reason = "paused" if limit_checks.is_paused(self._provider, self.caller) else "quota"
        refusal = limit_checks.reject(self._provider, self.caller, self._policy, reason, wait_s, bare=in_handler)
        self.would_reject = not refusal.enforced
        return refusal if refusal.enforced else None
