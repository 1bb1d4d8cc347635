"""Finds out why a handler's call, such as ``set_customer``, has found no ticket, and warns if that is a mistake.

It is none for an exempt request, or where a test or a script calls a view. In middleware that runs before the queue it
is one only for ``take_quota``, which can neither count nor reject there.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from ezthrottle_provider.inbound.provider import LIVE_PROVIDERS
from ezthrottle_provider.inbound.scope import ADMISSION, CURRENT_ADMISSION, EXEMPT, WSGI_TICKET, scope_or_environ
from ezthrottle_provider.inbound.servers.traffic import is_from_server
from ezthrottle_provider.inbound.wiring.missing_middleware import THIS_PROCESS

_NO_REQUEST: Final = (
    "{name} has no effect, because its first argument is a {kind}. Pass the framework's request, its ASGI scope or its "
    "WSGI environ: {name}(request, ...)"
)
_NOT_QUEUED: Final = (
    "take_quota has no effect, because it was called outside the queue: nothing is counted or rejected. Call it in the "
    "view. In Django, a request reaches the queue only after the __call__ of all middleware, so use a decorator or an "
    "authentication backend. Elsewhere, your middleware can also run inside the queue"
)


def note_call_outside_queue(name: str, request: Any) -> None:
    """Record that the function ``name`` was called for a request without a ticket."""
    running = CURRENT_ADMISSION.get()
    if running is None:
        THIS_PROCESS.note_call(name, request)
        return

    # A view may call another with a request that it has made up, or with none. Django's have only META.
    is_request = request is None or hasattr(request, "META") or _is_filled(scope_or_environ(request))
    if running.is_running and not is_request:
        running.provider.reporter.warn_once("W066", _NO_REQUEST.format(name=name, kind=type(request).__name__))


def warn_if_not_queued(request: Any) -> None:
    """Warn if ``take_quota`` was called for a request that no queue has decided about."""
    if not _has_missed_queue(request):
        return
    # Without a ticket, nothing says which provider the request is for. A process seldom has two.
    for provider in tuple(LIVE_PROVIDERS):
        if provider.enabled and provider not in THIS_PROCESS.unused_providers:
            provider.reporter.warn_once("W070", _NOT_QUEUED)


def _has_missed_queue(request: Any) -> bool:
    """Return whether a request without a ticket is a real one, and was neither exempt nor rejected."""
    scope = scope_or_environ(request)
    environ = getattr(request, "META", scope)
    if not isinstance(scope, Mapping) or not isinstance(environ, Mapping):
        return False

    if ADMISSION in environ:
        # Django adds the admission as it queues a request. Flask adds it beforehand, and then takes it out.
        return not hasattr(request, "META")
    if WSGI_TICKET in environ or EXEMPT in environ:
        return False
    running = CURRENT_ADMISSION.get()
    is_inside_asgi_queue = running is not None and running.receive is not None
    return not is_inside_asgi_queue and is_from_server(scope)


def _is_filled(scope: object) -> bool:
    return isinstance(scope, Mapping) and bool(scope)
