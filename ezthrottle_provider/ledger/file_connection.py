"""A connection to the ledger's file, as workers and commands all need it."""

from __future__ import annotations

import os
import sqlite3
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

# Closing a connection that was carried across a fork would end the locks of the child's own.
_INHERITED: Final[list[Connection]] = []


class Connection(sqlite3.Connection):
    """It may be dropped without ``close``, as a provider may."""

    process = 0  # the one that has opened it

    def __del__(self) -> None:
        if self.process == os.getpid():
            self.close()
        elif self.process:
            _INHERITED.append(self)


def connect(path: Path | None, timeout_s: float) -> Connection:
    """Open a file that exists, or without a ``path`` a database in memory. Each statement commits by itself."""
    # "rw" does not create the file, and works for a read-only one. "ro" could not recover after a writer's crash.
    uri = ":memory:" if path is None else f"file:///{_quoted(path)}?mode=rw"
    db = sqlite3.connect(
        uri, uri=True, timeout=timeout_s, isolation_level=None, check_same_thread=False, factory=Connection
    )
    db.process = os.getpid()
    # Only ``file_upkeep.py`` knows when a checkpoint is safe. What is replaced must not outlast ``ezthrottle forget``.
    with suppress(sqlite3.Error):
        db.executescript("PRAGMA wal_autocheckpoint = 0; PRAGMA secure_delete = ON")
    return db


def _quoted(path: Path) -> str:
    """``Path.as_uri`` would import an HTTP client, in a worker's first request."""
    return quote(os.fsencode(path.absolute().as_posix().removeprefix("/")), safe="/:")
