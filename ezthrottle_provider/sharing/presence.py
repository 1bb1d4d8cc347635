"""Tells a command whether an app on this machine reads the file to which it writes its control messages.

Each process of the app holds a shared lock on an empty file beside that one. The kernel drops it however they end.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Final


def _load_fcntl() -> Any:
    try:
        return import_module("fcntl")
    except ImportError:
        return None


_fcntl: Final = _load_fcntl()  # None on Windows


class Presence:
    """The lock of one process on ``path``. It lasts until ``release``, or for as long as this object."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._close: Callable[[], object] | None = None

    def hold(self) -> None:
        """Take the lock, unless it is held. That may fail, for example while a command looks, so call this at times."""
        if self._close is not None or _fcntl is None:
            return
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            descriptor = _open(self._path, os.O_CREAT)
            self._close = weakref.finalize(self, os.close, descriptor)
            _fcntl.flock(descriptor, _fcntl.LOCK_SH | _fcntl.LOCK_NB)
        except OSError:
            self.release()

    def release(self) -> None:
        close, self._close = self._close, None
        if close is not None:
            # A server that detaches itself may have closed all descriptors.
            with suppress(OSError):
                close()


def is_present(path: Path) -> bool:
    """Return whether a process holds a file's lock. Windows has no such locks, so one is assumed to."""
    if _fcntl is None:
        return True
    try:
        with os.fdopen(_open(path, 0), "rb") as file:
            _fcntl.flock(file, _fcntl.LOCK_EX | _fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _open(path: Path, flags: int) -> int:
    # Another user may have put a link there, or a pipe that would block.
    return os.open(path, flags | os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
