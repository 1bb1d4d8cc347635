"""Finds out why a handler's call, such as ``set_customer``, has found no ticket, and warns if that is a mistake.

It is none for an exempt request, in middleware that runs before the queue, or where a test or a script calls a view.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from ezthrottle_provider.inbound.scope import CURRENT_ADMISSION, scope_or_environ
from ezthrottle_provider.inbound.wiring.missing_middleware import THIS_PROCESS

_NO_REQUEST: Final = (
    "{name} has no effect, because its first argument is a {kind}. Pass the framework's request, its ASGI scope or its "
    "WSGI environ: {name}(request, ...)"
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


def _is_filled(scope: object) -> bool:
    return isinstance(scope, Mapping) and bool(scope)
