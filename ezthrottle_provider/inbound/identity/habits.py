"""Remembers how the app names its customers, so that a request can be charged to the right one at the first try."""

from collections import OrderedDict
from http import HTTPStatus
from typing import Final, Literal

from msgspec import Struct

from ezthrottle_provider.inbound.routes import RoutePolicy
from ezthrottle_provider.internal.bounded import put_bounded

from .key_owners import AUTH_FAILURES

type Naming = Literal["call", "user", "late", "sometimes", "nobody"]
"""By ``set_customer``, by the framework's user, after the handler's work, not in its last response, or never so far."""

_MAX_ROUTES: Final = 2_000
_MAX_CREDENTIALS: Final = 20_000
# A key may be activated later, or the app's database may have been away.
_RECHECK_S: Final = 600.0
_ANY_ROUTE: Final = ""


class Credential(Struct, frozen=True):
    """One that the app has yet to check in a request."""

    kind: str  # "token", "session", or "cookie" for any other
    fingerprint: int
    sender: int  # the fingerprint together with the address
    route: str
    is_safe: bool  # the response can be replaced by a 429
    is_checked: bool  # the route is known to name customers
    was_accepted: bool  # the app has named a customer for it
    has_failed: bool  # the app has lately named nobody for this sender


class Habits:
    """It needs no lock: what a race loses is learned again."""

    def __init__(self) -> None:
        self._namings: OrderedDict[str, Naming] = OrderedDict()  # by path without ids, and by template
        self._accepted: OrderedDict[int, None] = OrderedDict()
        self._checked: OrderedDict[tuple[str, str], None] = OrderedDict()  # the kinds that each route has accepted
        self._unnamed_until: OrderedDict[tuple[int | str, str], float] = OrderedDict()  # by sender or account

    def naming_of_path(self, policy: RoutePolicy) -> Naming | None:
        return self._namings.get(policy.masked_path)

    def naming_of(self, policy: RoutePolicy) -> Naming:
        """A path that is new here probably does what the others of its template do."""
        return self._namings.get(policy.masked_path) or self._namings.get(policy.route, "nobody")

    def record_naming(self, policy: RoutePolicy, naming: Naming) -> None:
        if self._namings.get(policy.masked_path) == naming:
            return
        for name in {policy.masked_path, policy.route}:
            known = self._namings.get(name)
            is_weaker = naming == "nobody" or (naming == "user" and known == "call")
            if known is None or not is_weaker:
                put_bounded(self._namings, name, naming, _MAX_ROUTES)

    def expects(self, account: str, policy: RoutePolicy, now: float) -> bool:
        """Return whether a route is likely to name the account that a request's key had last time."""
        naming = self._namings.get(policy.masked_path) or self.naming_of(policy)
        is_named = naming in ("call", "late") or (naming == "user" and account.startswith("user:"))
        return is_named and not (self._unnamed_until and self.is_unnamed(account, policy, now))

    def is_unnamed(self, account: str, policy: RoutePolicy, now: float) -> bool:
        """Return whether a route has lately not named an account that was expected there."""
        return now < self._unnamed_until.get((account, policy.masked_path), now)

    def record_unnamed(self, account: str, policy: RoutePolicy, now: float) -> None:
        put_bounded(self._unnamed_until, (account, policy.masked_path), now + _RECHECK_S, _MAX_CREDENTIALS)

    def credential(
        self, kind: str, fingerprint: int, address: str, policy: RoutePolicy, now: float, *, is_safe: bool
    ) -> Credential:
        route = policy.route
        sender = hash((fingerprint, address))
        has_failed = any(now < self._unnamed_until.get((sender, one), now) for one in (_ANY_ROUTE, route))
        naming = self.naming_of(policy)
        # A route may find users by their sessions, and ignore tokens.
        is_checked = naming != "nobody" if is_safe else naming != "sometimes" and (kind, route) in self._checked
        return Credential(
            kind, fingerprint, sender, route, is_safe, is_checked, fingerprint in self._accepted, has_failed
        )

    def record_accepted(self, credential: Credential) -> None:
        put_bounded(self._accepted, credential.fingerprint, None, _MAX_CREDENTIALS)
        put_bounded(self._checked, (credential.kind, credential.route), None, _MAX_ROUTES)

    def record_failure(self, credential: Credential, status: int, now: float) -> None:
        """Record a response that has named nobody. Most errors may come before the app looks at the credential."""
        if 0 < status < HTTPStatus.BAD_REQUEST or status in AUTH_FAILURES:
            # Only a 401 speaks of the credential itself.
            route = _ANY_ROUTE if status == HTTPStatus.UNAUTHORIZED else credential.route
            put_bounded(self._unnamed_until, (credential.sender, route), now + _RECHECK_S, _MAX_CREDENTIALS)
