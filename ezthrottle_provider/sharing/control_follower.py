"""Keeps the pauses and limits of one process equal to those in the app's file (``control_changes``).

A process *follows* the file if it runs in a server, or has a ``state_dir``. Any other is a script or a test. It sends
its changes to the app if that is running, and stores nothing otherwise: the next test must not find a customer paused.

A process that does not enforce all limits holds one more lock beside the file, whose name tells that to the commands.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from math import inf
from pathlib import Path
from typing import Final

from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.config.enforcement import NOTES, Enforcement, enforcement_of

from .control_changes import MAX_CHANGES, AppFiles, Changes, ChangesFile, Edits, current_user
from .presence import Presence, is_present

_KEEP_EVERY_S: Final = 3600.0
_RETRY_AFTER_S: Final = 5.0
_NOT_WRITTEN: Final = (
    "pauses and limits cannot be written to %s (%s), so they apply to this process only: set state_dir"
)
_FULL: Final = (
    f"{MAX_CHANGES:,} customers are paused or limited already, so further changes apply to this process only: resume "
    "other customers, or put the limits into the config"
)

_log = logging.getLogger("ezthrottle_provider")


def enforcements_at(file: ChangesFile) -> set[Enforcement]:
    """Return the enforcements, other than the full one, of the running processes that follow a file."""
    paths = {enforcement: _lock_of(file, enforcement) for enforcement in NOTES}
    # On Windows every lock counts as held, but none is created.
    return {enforcement for enforcement, path in paths.items() if path.exists() and is_present(path)}


def _lock_of(file: ChangesFile, enforcement: Enforcement) -> Path:
    return file.readers.with_suffix(f".{enforcement}")


class ChangesFollower:
    """``is_serving`` says whether the process runs in a server. Not thread-safe."""

    def __init__(self, config: InboundConfig, is_serving: Callable[[], bool]) -> None:
        self._unsent = Edits()  # they apply in this process at once
        self._files = AppFiles(config)
        self._has_state_dir = bool(config.state_dir)
        self._is_serving = is_serving
        self._file: ChangesFile | None = None  # set once the process follows it
        self._presence: Presence | None = None
        self._is_running = False  # it counts as a running app
        self._enforcement = enforcement_of(config)
        self._enforcement_lock: Presence | None = None
        self._kept_at = -inf
        self._retry_at = -inf
        self._warned_of = ""

    @property
    def file(self) -> ChangesFile | None:
        """The file that this process follows, as of its last ``sync``."""
        return self._file

    def send(self, edit: Callable[[Edits], Edits]) -> Changes:
        """Make a change here and in the other processes, and return what is in force here."""
        self._unsent = edit(self._unsent)
        self._retry_at = -inf
        self._send_to_app(edit(Edits()))
        if self._followed_file() is None:
            self._unsent = self._unsent.without_endings()
        return self.sync()

    def sync(self) -> Changes:
        """Return what is in force in this process."""
        file = self._followed_file()
        if file is None:
            return self._unsent.applied_to(Changes())
        if self._unsent and time.monotonic() >= self._retry_at:
            self._retry_at = time.monotonic() + _RETRY_AFTER_S
            self._unsent = self._write(file, self._unsent)
        stored = file.read()
        return self._unsent.applied_to(stored) if self._unsent else stored

    def close(self) -> None:
        """Stop counting as a running app for scripts and commands."""
        if self._presence is not None:
            self._presence.release()
        self._is_running = False
        self._release_enforcement()

    def hold(self) -> None:
        """Count as a running app."""
        file = self._followed_file()
        if file is None or self._presence is None:
            return
        self._presence.hold()
        self._is_running = True
        self._show_enforcement()
        if time.monotonic() - self._kept_at >= _KEEP_EVERY_S:
            self._kept_at = time.monotonic()
            file.keep()

    def set_enforcement(self, enforcement: Enforcement) -> None:
        """Tell the commands of a changed config at once, since an idle process does not call ``hold``."""
        if enforcement != self._enforcement:
            self._enforcement = enforcement
            self._release_enforcement()
            self._show_enforcement()

    def _show_enforcement(self) -> None:
        if self._file is None or not self._is_running or self._enforcement == "full":
            return
        self._enforcement_lock = self._enforcement_lock or Presence(_lock_of(self._file, self._enforcement))
        self._enforcement_lock.hold()

    def _release_enforcement(self) -> None:
        if self._enforcement_lock is not None:
            self._enforcement_lock.release()
        self._enforcement_lock = None

    def _send_to_app(self, edits: Edits) -> None:
        """In a script, pass a change on to the running app, which root may run as another user."""
        if not self._is_serving():
            own = self._followed_file()
            for file in self._files.followed():
                if own is None or file.path != own.path:
                    self._write(file, edits)

    def _followed_file(self) -> ChangesFile | None:
        is_new = self._file is None and (self._has_state_dir or self._is_serving())
        has_other_user = self._file is not None and self._file.user != current_user()
        if is_new or has_other_user:
            self.close()
            self._file = self._files.own()
            self._presence = Presence(self._file.readers)
        return self._file

    def _write(self, file: ChangesFile, edits: Edits) -> Edits:
        """Return the edits that could not be stored."""
        try:
            left = file.change(edits)
        except OSError as error:
            self._warn_once(_NOT_WRITTEN % (file.path, error.strerror))
            return edits
        if left:
            self._warn_once(_FULL)
        return left

    def _warn_once(self, text: str) -> None:
        if text != self._warned_of:
            self._warned_of = text
            _log.warning("%s", text)
