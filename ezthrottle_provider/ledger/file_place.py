"""The ledger's file as a name in a folder, where anybody may delete or replace it while workers have it open.

SQLite finds the log by its name. A new file beside the log of an old one would be corrupted by it.
"""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from ezthrottle_provider.internal.private_files import open_private, try_lock

_LOCK_TIMEOUT_S: Final = 2.0  # it is held for microseconds, unless its holder has lost the CPU
_LOCK_RETRY_S: Final = 0.001


class Identity(NamedTuple):
    """The inodes of a file and of its log; 0 for one that is missing. Those of open files are never reused."""

    file: int = 0
    log: int = 0


def identity_of(path: Path) -> Identity:
    return Identity(_inode(str(path)), _inode(_log_of(path)))


class Watch:
    """Tells whether a file and its log are still the ones that they were, with two system calls."""

    def __init__(self, path: Path) -> None:
        self._file = str(path)
        self._log = _log_of(path)
        self.identity = Identity(_inode(self._file), _inode(self._log))

    def is_unchanged(self) -> bool:
        return (_inode(self._file), _inode(self._log)) == self.identity


def create_file(path: Path) -> None:
    """Create an empty file unless there is one. Raises ``OSError``."""
    if path.exists():
        return
    with lock_folder(path.parent):
        if not path.exists():
            remove_log(path)
        # SQLite would let other users read the file. Opening and closing one that exists would drop this process's
        # POSIX locks on it, hence O_EXCL.
        with suppress(FileExistsError):
            os.close(open_private(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, like=path))


def remove_log_of(path: Path, old: Identity) -> None:
    """Delete the log if it is still that of the file that was there. Never raises."""
    with suppress(OSError), lock_folder(path.parent):
        if identity_of(path).log in (0, old.log):
            remove_log(path)


def remove_log(path: Path) -> None:
    for suffix in ("-wal", "-shm"):
        Path(f"{path}{suffix}").unlink(missing_ok=True)


@contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Keep other workers out for a few calls. Where a folder cannot be locked, or stays locked, go on without that."""
    descriptor = None
    deadline = time.monotonic() + _LOCK_TIMEOUT_S
    try:
        with suppress(OSError):
            descriptor = os.open(folder, os.O_RDONLY)
            while not try_lock(descriptor) and time.monotonic() < deadline:
                time.sleep(_LOCK_RETRY_S)
        yield
    finally:
        if descriptor is not None:
            os.close(descriptor)


def _log_of(path: Path) -> str:
    return f"{os.path.realpath(path)}-wal"


def _inode(path: str) -> int:
    try:
        return os.stat(path).st_ino  # noqa: PTH116
    except OSError:
        return 0
