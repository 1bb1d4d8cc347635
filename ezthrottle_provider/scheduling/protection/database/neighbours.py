"""What the workers of one server, the *neighbours*, show each other of their database, in memory that they share.

One worker alone sees too little. Its few witnesses come late, so it would cut its window while the others still grow,
and take that cut for futile. And eight requests in each worker are no page.

Each worker has a row that only it writes, and nobody takes a lock. A reader may see a half-written row, which only
blurs one decision. Entries have a time, so those of a dead worker expire. A customer appears only as its ``tag``.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from .witnesses import Testimony

_ROWS: Final = 64
_TESTIMONIES: Final = 16
_TESTIMONY: Final = struct.Struct("ddddQ")
# Customers whose tags have the same remainder share a cell, which shows the last of them.
_CELLS: Final = 16
_CELL: Final = struct.Struct("Qdd")  # a tag, its use on quick routes, and when that was written
_CELL_TTL_S: Final = 2.0
_CELLS_OFFSET: Final = _TESTIMONIES * _TESTIMONY.size
_ROW_SIZE: Final = _CELLS_OFFSET + _CELLS * _CELL.size


class Neighbours:
    """The view of the worker in one ``row``, of so many ``workers``. All of them must have the same clock."""

    ROWS: Final = _ROWS
    MEMORY_SIZE: Final = _ROWS * _ROW_SIZE

    def __init__(self, memory: memoryview, *, row: int, workers: int) -> None:
        self._memory = memory
        self._own = row * _ROW_SIZE
        # The lowest free row is taken, and a reload doubles the workers for a while.
        rows = range(min(_ROWS, 2 * max(workers, row)))
        self._others = [other * _ROW_SIZE for other in rows if other != row]

    def show_testimonies(self, newest_first: Sequence[Testimony]) -> None:
        packed = b"".join(_TESTIMONY.pack(*one) for one in newest_first[:_TESTIMONIES])
        self._memory[self._own : self._own + _CELLS_OFFSET] = packed.ljust(_CELLS_OFFSET, b"\0")

    def testimonies(self) -> list[Testimony]:
        """Return the latest testimonies of the other workers, however old."""
        rows = (self._memory[start : start + _CELLS_OFFSET] for start in self._others)
        found = (Testimony(*fields) for row in rows for fields in _TESTIMONY.iter_unpack(row))
        return [one for one in found if one.variance > 0.0]

    def show_quick_use(self, now: float, tag: int, use: float) -> None:
        _CELL.pack_into(self._memory, self._own + _cell_of(tag), tag, use, now)

    def quick_use(self, now: float, tag: int) -> float:
        """Return a customer's use on quick routes in the other workers."""
        cell = _cell_of(tag)
        cells = (_CELL.unpack_from(self._memory, start + cell) for start in self._others)
        return sum(use for owner, use, at in cells if owner == tag and abs(now - at) < _CELL_TTL_S)


def _cell_of(tag: int) -> int:
    return _CELLS_OFFSET + tag % _CELLS * _CELL.size
