"""Callbacks for a fork, and for the end of the process."""

from __future__ import annotations

import atexit
import os
import sys
import weakref
from collections.abc import Callable

# Windows has no fork.
register_at_fork: Callable[..., None] = getattr(os, "register_at_fork", lambda **hooks: None)

_exit_callbacks: dict[Callable[[], object], int] = {}  # with the process in which each was registered


def call_at_exit(callback: Callable[[], object]) -> None:
    """Call a function when this process ends normally, perhaps twice. Idempotent; a forked child must call it again.

    A child of ``multiprocessing`` may call only that module's finalizers, and not what ``atexit`` has.
    """
    if _exit_callbacks.get(callback) == os.getpid():
        return
    _exit_callbacks[callback] = os.getpid()

    # A forked process may have inherited the registration.
    atexit.unregister(callback)
    atexit.register(callback)

    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        from multiprocessing.util import Finalize

        Finalize(None, callback, exitpriority=0)


def weak_callback(method: Callable[[], object]) -> Callable[[], object]:
    """Wrap a method without keeping its object alive: ``register_at_fork`` never releases a callback."""
    reference = weakref.WeakMethod(method)

    def call_if_alive() -> object:
        bound = reference()
        return None if bound is None else bound()

    return call_if_alive
