"""The queue inside a WSGI server: connects the measurement of its waits to the rule for shedding, for all threads."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Any, Final

from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.inbound.servers.host import Hosting
from ezthrottle_provider.inbound.servers.server_wait import ServerWait
from ezthrottle_provider.scheduling import Caller
from ezthrottle_provider.scheduling.flood_evidence import Capacity
from ezthrottle_provider.scheduling.shedding import ServerBacklog, Shedder

_MAX_SESSIONS: Final = 1_000
# Proxies and tracers set these headers anew for each request.
_PER_REQUEST: Final = frozenset(
    {"HTTP_X_REQUEST_START", "HTTP_X_REQUEST_ID", "HTTP_TRACEPARENT", "HTTP_X_AMZN_TRACE_ID"}
)
_NOT_MEASURED: Final = (
    "the time that requests wait for a thread of the server cannot be measured here, so a flood that fills all threads "
    "delays every customer. Name your proxy in trusted_proxies, and let it send the time. In nginx: "
    'proxy_set_header X-Request-Start "t=${msec}";'
)


class ServerQueue:
    """Watches the requests that come out of the server's queue. ``scheduling/shedding.py`` has the rules."""

    def __init__(
        self, hosting: Hosting, *, is_trusted_proxy: Callable[[str], bool], warn: Callable[[str, str], None]
    ) -> None:
        self.measure = ServerWait(hosting, is_trusted_proxy=is_trusted_proxy).measure
        self.shedder = Shedder()
        self.may_warn = True
        self._hosting = hosting
        self._warn = warn
        # The lock is reentrant, because the garbage collector may end a request on a thread that holds it.
        self._lock = threading.RLock()
        self._thread = threading.local()
        self._flooders_by_session: OrderedDict[int, Caller] = OrderedDict()

    def configure(self, config: InboundConfig) -> None:
        threads = self._hosting.threads(config) or 1
        self.shedder.capacity = Capacity(threads, self._hosting.processes, config.unverified_share)

    def warn_if_unprotected(self, config: InboundConfig) -> None:
        """Say once that a wait could not be measured, if the server has a limited number of threads."""
        self.may_warn = False
        if config.shed_floods and self._hosting.threads(config) is not None:
            self._warn("W023", _NOT_MEASURED)

    def should_reject(self, now: float, caller: Caller, wait_s: float, *, may_reject: bool) -> bool:
        """Ask the rule. A rejection lasts until its thread has the next request, which is when it is paid for."""
        rejected_at: float | None = getattr(self._thread, "rejected_at", None)
        with self._lock:
            if rejected_at is not None:
                # Any time before this request reached the server was lost to nobody.
                self.shedder.pay_for_rejection(min(now - rejected_at, wait_s))
            is_rejected = self.shedder.should_reject(now, caller, wait_s, may_reject=may_reject)
        self._thread.rejected_at = now if is_rejected else None
        return is_rejected

    def finish(self, caller: Caller, served_s: float, reported_customer: object) -> None:
        """``reported_customer`` is what the app has given ``set_customer``, if anything."""
        with self._lock:
            self.shedder.finish(caller, served_s)
            self.shedder.shared_addresses.record(caller, getattr(reported_customer, "id", reported_customer))

    def backlog(self, now: float) -> ServerBacklog:
        with self._lock:
            return self.shedder.backlog(now)

    def flooder_of_session(self, environ: Mapping[str, Any]) -> Caller | None:
        """Return the flooder who last sent these credentials, which saves loading the user of a session."""
        caller = self._flooders_by_session.get(_session_of(environ) or 0)
        return caller if caller is not None and self.shedder.is_flooder(caller) else None

    def remember_session(self, environ: Mapping[str, Any], caller: Caller) -> None:
        session = _session_of(environ)
        if session is None or not caller.verified:
            return
        with self._lock:
            self._flooders_by_session.pop(session, None)
            if self.shedder.is_flooder(caller):
                self._flooders_by_session[session] = caller
            if len(self._flooders_by_session) > _MAX_SESSIONS:
                self._flooders_by_session.popitem(last=False)


def _session_of(environ: Mapping[str, Any]) -> int | None:
    """The app may find its user in any header, or in the query. A cookie alone may be a load balancer's."""
    if not (environ.get("HTTP_AUTHORIZATION") or environ.get("HTTP_COOKIE")):
        return None
    headers = [item for item in environ.items() if item[0].startswith("HTTP_") and item[0] not in _PER_REQUEST]
    return hash((environ.get("REMOTE_ADDR"), environ.get("QUERY_STRING"), *headers))
