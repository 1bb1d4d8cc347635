"""Callbacks for a fork and for the exit of the process."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable

register_at_fork: Callable[..., None] = getattr(os, "register_at_fork", lambda **hooks: None)  # Windows has no fork


def weak_callback(method: Callable[[], object]) -> Callable[[], object]:
    """Wrap a method without keeping its object alive: ``atexit`` and ``register_at_fork`` never release a callback."""
    reference = weakref.WeakMethod(method)
    return lambda: (bound := reference()) and bound()
