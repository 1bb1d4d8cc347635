"""A table in shared memory, in which the sync workers of one server note the requests that they serve.

Each worker has a row that only it writes: its running request, and a ring of its latest ones. It holds a POSIX lock on
one byte for as long as it lives, and the kernel drops that however it dies. Rows without a lock are ignored and reused.
Nobody ever waits for a lock. A reader may see a half-written entry, which only blurs one decision.

The file is named after the server's master, so that workers find it without ``--preload``. It has no API keys.
"""

from __future__ import annotations

import errno
import mmap
import os
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from math import inf
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from ezthrottle_provider.private_files import own_state_file
from ezthrottle_provider.scheduling.long_requests.occupants import Span

_ROWS: Final = 256
_RING: Final = 24
_NAME_SIZES: Final = (56, 24, 80)  # bytes of a customer, a group and a route
_ENTRY: Final = struct.Struct(f"dd{sum(_NAME_SIZES)}s")  # start, seconds, names
_NAMES: Final = struct.Struct("".join(f"{size}s" for size in _NAME_SIZES))
_ROW_SIZE: Final = (1 + _RING) * _ENTRY.size
# The file begins with the start of each row's running request, or 0. Then follows ``blocked_at``.
_HEADER_SIZE: Final = 8 * (_ROWS + 1)
_FILE_SIZE: Final = _HEADER_SIZE + _ROWS * _ROW_SIZE
# Another layout needs another suffix, because old and new workers run side by side during a reload.
_SUFFIX: Final = ".workers1"
_MEMORY_FOLDER: Final = "/dev/shm"  # noqa: S108 - the owner of the file is checked


def table_path(state_dir: str, app: str) -> Path:
    """Return the file of an app's workers under this process's server."""
    uwsgi: Any = sys.modules.get("uwsgi")
    # Without a master, uWSGI's first worker is the parent of the others.
    master = (uwsgi.masterpid() or uwsgi.workers()[0]["pid"]) if hasattr(uwsgi, "masterpid") else os.getppid()
    # Containers may share a folder, and each has its own process ids.
    place = crc32(f"{socket.gethostname()} {app}".encode())
    if not state_dir and os.access(_MEMORY_FOLDER, os.W_OK):
        state_dir = _MEMORY_FOLDER
    return own_state_file(state_dir, f"{place:08x}-{master}", _SUFFIX)


def pack_names(customer: str, group: str, route: str) -> bytes:
    """Return the names of a request as a row has them. A long one is cut, and ends with a checksum of the whole."""
    fields = []
    for name, size in zip((customer, group, route), _NAME_SIZES, strict=True):
        encoded = name.encode(errors="replace")
        fields.append(encoded if len(encoded) <= size else b"%b~%08x" % (encoded[: size - 9], crc32(encoded)))
    return _NAMES.pack(*fields)


@lru_cache(maxsize=1024)
def unpack_names(names: bytes) -> tuple[str, str, str]:
    customer, group, route = (field.rstrip(b"\0").decode(errors="replace") for field in _NAMES.unpack(names))
    return customer, group, route


class WorkerTable:
    """This process's view of the table. Raises ``OSError``. Times are those of ``time.monotonic``."""

    def __init__(self, path: Path, workers: int) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        try:
            if os.fstat(self._file).st_uid != os.geteuid():
                raise PermissionError(errno.EPERM, "it belongs to another user")
            self._row = self._claim_row()
            # Writing to a hole in a mapped file kills the process if the disk is full.
            if hasattr(os, "posix_fallocate"):
                os.posix_fallocate(self._file, 0, _FILE_SIZE)
            os.ftruncate(self._file, _FILE_SIZE)
            self._memory = mmap.mmap(self._file, _FILE_SIZE)
        except OSError:
            os.close(self._file)
            raise

        self._starts = memoryview(self._memory)[:_HEADER_SIZE].cast("d")
        # The lowest free row is taken, and a reload doubles the workers for a while.
        self._likely_starts = self._starts[: min(_ROWS, 2 * max(workers, self._row))]
        self._offset = _HEADER_SIZE + self._row * _ROW_SIZE
        self._ended = 0
        self._starts[self._row] = 0.0
        _remove_unused(path)

    @property
    def blocked_at(self) -> float:
        """When requests last waited long for a worker, or would have without a rejection. Any worker sets it."""
        return self._starts[_ROWS] or -inf

    def note_blocked(self, now: float) -> None:
        self._starts[_ROWS] = now

    def begin(self, now: float, names: bytes) -> None:
        _ENTRY.pack_into(self._memory, self._offset, now, 0.0, names)
        self._starts[self._row] = now

    def end(self, now: float, names: bytes) -> float:
        """Note the end of the running request, and return its seconds."""
        began_at = self._starts[self._row] or now
        self._starts[self._row] = 0.0
        self._ended += 1
        position = self._offset + (1 + self._ended % _RING) * _ENTRY.size
        _ENTRY.pack_into(self._memory, position, began_at, now - began_at, names)
        return now - began_at

    def longest_s(self, now: float) -> float:
        """Return the age of the oldest running request. This is quick, and may count a dead worker's."""
        return now - min(filter(None, self._likely_starts), default=now)

    def live_rows(self) -> list[int]:
        """Not thread-safe."""
        used = [row for row in range(_ROWS) if _ENTRY.unpack_from(self._memory, _HEADER_SIZE + row * _ROW_SIZE)[0]]
        return [self._row, *(row for row in used if row != self._row and not _try_lock(self._file, os.F_TEST, row, 1))]

    def running(self, now: float, rows: list[int]) -> list[Span]:
        spans = [span for row in rows if self._starts[row] for span in self._read(row, 0, 1)]
        return [span._replace(seconds=max(0.0, now - span.began_at), is_running=True) for span in spans]

    def ended(self, row: int) -> list[Span]:
        return list(self._read(row, 1, _RING))

    def _read(self, row: int, first: int, count: int) -> Iterator[Span]:
        start = _HEADER_SIZE + row * _ROW_SIZE + first * _ENTRY.size
        for began_at, seconds, names in _ENTRY.iter_unpack(self._memory[start : start + count * _ENTRY.size]):
            if began_at:
                yield Span(*unpack_names(names), began_at, seconds, is_running=False)

    def _claim_row(self) -> int:
        for row in range(_ROWS):
            if _try_lock(self._file, os.F_TLOCK, row, 1):
                return row
        raise OSError(errno.ENOSPC, f"it has room for {_ROWS} workers")


def _try_lock(file: int, command: int, start: int, length: int) -> bool:
    os.lseek(file, start, os.SEEK_SET)
    try:
        os.lockf(file, command, length)
    except (BlockingIOError, PermissionError):
        return False
    return True


def _remove_unused(own: Path) -> None:
    """Delete the tables of servers that have ended."""
    # Closing a file would drop this process's locks on it, so those of its own master are left alone.
    master_and_user = own.name.split("-", 2)[-1]
    for path in own.parent.glob(f"ezthrottle-*{_SUFFIX}"):
        if path.name.endswith(f"-{master_and_user}"):
            continue
        with suppress(OSError):
            file = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK)
            try:
                # A new file is empty until its first worker has a row.
                if os.fstat(file).st_size and _try_lock(file, os.F_TEST, 0, _ROWS):
                    path.unlink()
            finally:
                os.close(file)
