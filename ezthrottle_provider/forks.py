"""Hooks for forks and for the exit of the process. They cannot be unregistered, so they must keep no object alive."""

from __future__ import annotations

import os
from collections.abc import Callable
from weakref import WeakMethod


def weakly(method: Callable[[], None]) -> Callable[[], None]:
    """Return a function that calls a method as long as its object exists."""
    reference = WeakMethod(method)
    return lambda: bound() if (bound := reference()) else None


def at_fork(**methods: Callable[[], None]) -> None:
    """Like ``os.register_at_fork``, for methods. Does nothing on Windows, which has no forks."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(**{when: weakly(method) for when, method in methods.items()})
