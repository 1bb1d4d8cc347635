"""Callbacks for a fork."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable

# Windows has no fork.
register_at_fork: Callable[..., None] = getattr(os, "register_at_fork", lambda **hooks: None)


def weak_callback(method: Callable[[], object]) -> Callable[[], object]:
    """Wrap a method without keeping its object alive: ``register_at_fork`` never releases a callback."""
    reference = weakref.WeakMethod(method)

    def call_if_alive() -> object:
        bound = reference()
        return None if bound is None else bound()

    return call_if_alive
