"""Says who pays for a request: the customer that is named in it, or else its address.

If the app names its customers itself (``auto_identify.py``), that is known only while the request runs:

1. The request is first charged to its address. This *hold* is refunded if the app names a customer, who is charged
   instead. To save those steps, the hold is the customer's whom its key had last time, on a route that is known to name
   customers (``identity/habits.py``). If the app then names nobody, the charge moves to the address.
2. If the hold finds no room, the request runs uncharged, so that the app can name somebody who has. For an address,
   that takes a credential, and is bounded (``quotas/trials.py``).
"""

from typing import Any, Final

from ezthrottle_provider.inbound.identity.habits import Credential
from ezthrottle_provider.inbound.quotas.shortage import Shortage
from ezthrottle_provider.inbound.routes import RoutePolicy
from ezthrottle_provider.inbound.runtime import Runtime
from ezthrottle_provider.inbound.scope import Scope
from ezthrottle_provider.scheduling import Caller, Ticket
lazy from ezthrottle_provider.inbound.quotas.trials import may_try

SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})  # RFC 9110, section 9.2.1


class Payer:
    """The part of a ``Meter`` that knows whom the request has named so far. It charges nothing."""

    _runtime: Runtime
    _scope: Scope
    _policy: RoutePolicy
    ticket: Ticket | None = None  # set once the request has its slot
    queued_as: Caller
    caller: Caller  # who pays, as far as is known
    _reported: Any = None  # what the app or the framework has last named
    _is_named = False  # by the app, whose customer wins over a framework's user
    _is_responding = False  # no further name can come in time
    _is_over = False  # its charges can still move, but that rejects no HTTP request

    @property
    def is_safe(self) -> bool:
        """Whether the request's method promises that it has no effect, so that its response may be replaced."""
        return self._scope.get("method") in SAFE_METHODS

    def _expected_caller(self) -> Caller:
        """Return whom to charge before the app has named anybody (rule 1)."""
        runtime = self._runtime
        caller = self.queued_as
        policy = self._policy
        if caller.is_unnamed or not runtime.identity.learns_customers:
            return caller

        # A login names a customer only if it succeeds, and its quota is on those that fail.
        counts_failures = policy.quota is not None and any(link.statuses for link in policy.quota.links())
        if not counts_failures and runtime.auto_identify.habits.expects(caller.account, policy, runtime.gate.clock()):
            return caller
        is_presumed = runtime.identity.directory.is_presumed(self._scope)
        return runtime.identity.address_caller(self._scope) if is_presumed else caller

    def _is_presumed(self) -> bool:
        """Return whether the caller is a customer only because its key was that customer's last time."""
        identity = self._runtime.identity
        if self._reported is not None or self.caller.is_unnamed or not identity.learns_customers:
            return False
        return identity.directory.is_presumed(self._scope)

    def _caller_of(self, reported: Any, *, is_named: bool) -> Caller:
        self._reported = reported
        if is_named:
            self._is_named = True
        caller = self._runtime.auto_identify.caller_of(reported, self.queued_as, self._scope, self.ticket)
        if caller.quota:
            self._runtime.accounting.enable_quotas()
        return caller

    def _may_be_replaced(self) -> bool:
        """Return whether the app may yet name another caller, in time to reject the request."""
        is_decided = self._is_named or self._is_over or self._is_responding
        return not is_decided and self._runtime.identity.learns_customers

    def _find_credential(self) -> Credential | None:
        """Return that of an address's request, if it has one that the app may yet accept."""
        runtime = self._runtime
        if not self.caller.is_unnamed or self._is_named or self._is_over or not runtime.identity.learns_customers:
            return None
        kind, fingerprint = runtime.identity.directory.credential_of(self._scope)
        if not kind:
            return None
        habits = runtime.auto_identify.habits
        now = runtime.gate.clock()
        return habits.credential(kind, fingerprint, self.caller.account, self._policy, now, is_safe=self.is_safe)

    def _may_defer(self, shortage: Shortage, credential: Credential | None) -> bool:
        """Return whether a request without room may run, to let the app name its customer (rule 2)."""
        if not self._may_be_replaced():
            return False
        if self.caller.is_unnamed:
            has_customers = self._runtime.auto_identify.has_customers
            return credential is not None and may_try(credential, shortage, has_customers=has_customers)
        # A wrong password names nobody, so each such request would be one more guess.
        if shortage.counts_failures:
            return False

        runtime = self._runtime
        habits = runtime.auto_identify.habits
        if self._is_presumed():
            return habits.naming_of(self._policy) != "late"
        if not runtime.identity.directory.is_learnable(self._scope):
            return False

        # It is a framework's user, for whose organisation ``set_customer`` may follow.
        if habits.naming_of_path(self._policy) in ("user", "late"):
            return False
        if self.is_safe:
            return True
        has_no_plan = shortage.quota is not None and not shortage.quota.limit
        is_member = self.queued_as.account.startswith("id:") and habits.naming_of(self._policy) == "call"
        is_unnamed = habits.is_unnamed(self.caller.account, self._policy, runtime.gate.clock())
        return (is_member or has_no_plan) and not is_unnamed
