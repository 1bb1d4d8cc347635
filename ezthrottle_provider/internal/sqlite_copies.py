"""Copies a SQLite database that is in use, for a backup."""

import os
import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

# SQLite runs this many instructions between two progress callbacks, which copies a few hundred rows.
_PROGRESS_STEPS: Final = 1_000
_SYNC_EVERY_BYTES: Final = 4 * 2**20


def copy_database(source: sqlite3.Connection, target: Path) -> None:
    """Write one snapshot into an empty file, and block no writer. SQLite's backup API would restart at each write."""
    # The file must stay open, because closing it drops SQLite's POSIX locks on it.
    with target.open("rb") as written:
        source.set_progress_handler(_WriteThrottle(written.fileno()), _PROGRESS_STEPS)
        source.execute("VACUUM INTO ?", (str(target),))


@contextmanager
def atomic_file(path: Path) -> Iterator[Path]:
    """Yield a temporary file that only its owner can access. On success, sync it and rename it to ``path``."""
    temporary = path.with_name(path.name + ".part")
    try:
        temporary.unlink(missing_ok=True)
        # SQLite keeps the mode of an empty file.
        os.close(os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
        yield temporary
        _fsync(temporary)
        temporary.rename(path)
        _fsync(path.parent)
    finally:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)


class _WriteThrottle:
    """A progress handler that syncs the backup file in small parts, and sleeps after each.

    Otherwise the kernel buffers hundreds of megabytes and writes them at once, while the writers wait for the disk.
    """

    def __init__(self, file: int) -> None:
        self._file = file
        self._written = 0

    def __call__(self) -> None:
        size = os.fstat(self._file).st_size
        if size - self._written >= _SYNC_EVERY_BYTES:
            self._written = size
            started = time.monotonic()
            os.fsync(self._file)
            # Sleeping as long as the sync took leaves the disk to them for half of the time.
            time.sleep(time.monotonic() - started)


def _fsync(path: Path) -> None:
    file = os.open(path, os.O_RDONLY)
    try:
        os.fsync(file)
    finally:
        os.close(file)
