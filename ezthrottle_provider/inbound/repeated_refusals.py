"""Answers a flood of requests that are all rejected for a quota or a pause from memory, before the app.

A refusal is repeated only after many like it, so a test that uses up a quota and then upgrades never meets one. It is
repeated for half a second. Then a request takes the usual way again, on which an upgrade or a refund shows.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import replace
from time import monotonic
from typing import Final

from msgspec import Struct

from ezthrottle_provider.instrumentation import Refused
from ezthrottle_provider.internal.bounded import put_bounded
from ezthrottle_provider.scheduling import Caller

from .current import Current
from .refusals import Refusal
from .routes import RoutePolicy
from .scope import Scope

# Clients, proxies and tracers set these anew for each request. One that is missing here only costs time.
PER_REQUEST_HEADERS: Final = frozenset(
    b"""
    b3 baggage cf-ray idempotency-key newrelic request-id sentry-trace traceparent tracestate x-amz-cf-id
    x-amzn-trace-id x-azure-ref x-b3-parentspanid x-b3-spanid x-b3-traceid x-cloud-trace-context x-correlation-id
    x-datadog-parent-id x-datadog-tags x-datadog-trace-id x-queue-start x-request-id x-request-start x-timer x-varnish
    """.split()
)
FLOOD: Final = 20  # rejections without a quiet second between them
_QUIET_S: Final = 1.0
_REPEATED_FOR_S: Final = 0.5
_EVENT_KEPT_S: Final = 0.002  # a new event would cost as much as the rest of a repeat
_MAX_FLOODS: Final = 1_000


class _Flood(Struct):
    rejections: int
    rejected_at: float  # on the usual way
    real_at: float = 0.0  # the same by the real clock, since that of a test may stand still
    policies: object = None  # each pause, resume and new config replaces this table
    answer: tuple[Refusal, Refused] | None = None


class RepeatedRefusals:
    """It needs no lock: what a race loses only costs time. ``report`` gets the event of each repeat."""

    def __init__(self, current: Current, report: Callable[[Refused], None]) -> None:
        self._current = current
        self._report = report
        self._floods: OrderedDict[int, _Flood] = OrderedDict()
        self.flooders: OrderedDict[Caller, bool] = OrderedDict()  # with whether each is only presumed

    def record(
        self,
        now: float,
        caller: Caller,
        policy: RoutePolicy,
        scope: Scope,
        answer: Callable[[], tuple[Refusal, Refused]],
        *,
        is_presumed: bool,
    ) -> None:
        """Record a rejection that the next such request of a caller would get too. ``answer`` renders it anew."""
        fingerprint = _fingerprint(caller, policy, scope, is_presumed=is_presumed)
        last = self._floods.get(fingerprint)
        is_quiet = last is None or now - last.rejected_at > _REPEATED_FOR_S + _QUIET_S
        flood = _Flood(1 if last is None or is_quiet else last.rejections + 1, now)
        if flood.rejections >= FLOOD:
            flood.real_at = monotonic()
            flood.policies = self._current.policies
            flood.answer = answer()
            put_bounded(self.flooders, caller, is_presumed, _MAX_FLOODS)
        put_bounded(self._floods, fingerprint, flood, _MAX_FLOODS)

    def repeat(self, now: float, caller: Caller, policy: RoutePolicy, scope: Scope) -> Refusal | None:
        """Return the refusal of a request from one of the ``flooders``, if it is like those before."""
        flood = self._floods.get(_fingerprint(caller, policy, scope, is_presumed=self.flooders.get(caller, True)))
        if flood is None or flood.answer is None:
            return None
        age_s = max(now - flood.rejected_at, monotonic() - flood.real_at)
        if age_s > _REPEATED_FOR_S or flood.policies is not self._current.policies:
            self.flooders.pop(caller, None)
            return None

        refusal, event = flood.answer
        if now - event.at > _EVENT_KEPT_S:
            event = replace(event, at=now)
            flood.answer = (refusal, event)
        self._report(event)
        # Middleware may add to the list of headers.
        return Refusal(refusal.status, [*refusal.headers], refusal.body, refusal.reason, refusal.retry_after_s, None)

    def forget(self) -> None:
        self.flooders.clear()
        self._floods.clear()


def _fingerprint(caller: Caller, policy: RoutePolicy, scope: Scope, *, is_presumed: bool) -> int:
    """The app may name another customer for a presumed caller, by anything in the request."""
    if not is_presumed:
        return hash((caller, policy.masked_path, policy.route, policy.quota))
    headers = [(name, value) for name, value in scope["headers"] if name not in PER_REQUEST_HEADERS]
    return hash((caller, scope.get("method"), scope["path"], scope.get("query_string"), *headers))
