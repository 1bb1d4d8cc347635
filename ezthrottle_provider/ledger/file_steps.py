"""Writes steps as statements for the views of ``sql/``. Each has a row for each *part* of its step."""

from functools import cache
from itertools import count, islice
from typing import Any, Final

from .file_limits import Swap
from .prepared import PreparedStep
from .steps import Entry
from .usage import Row

ENTRY_FIELDS: Final = Entry.__struct_fields__.index("alerts")
_ROW_FIELDS: Final = len(Row.__struct_fields__)
_SWAP_FIELDS: Final = len(Swap._fields)


@cache
def insert(view: str, entries: int, rows: int, swaps: int) -> str:
    """Return the statement for a step. Its variables are the time, whether it may be rejected, and then its parts."""
    variables = (f"?{number}" for number in count(3))
    of_entries = [[str(position), *islice(variables, ENTRY_FIELDS)] for position in range(entries)]
    of_rows = [list(islice(variables, _ROW_FIELDS)) for _ in range(rows)]
    of_swaps = [list(islice(variables, _SWAP_FIELDS)) for _ in range(swaps)]

    length = max(swaps, entries + max(0, rows - 1) if entries else rows)
    of_entries += [["NULL"] * (1 + ENTRY_FIELDS)] * (length - entries)
    of_rows = [["NULL"] * _ROW_FIELDS] * (length - rows) + of_rows
    of_swaps += [["NULL"] * _SWAP_FIELDS] * (length - swaps)
    parts = (
        ", ".join(["?1", "?2", *entry, *row, *swap])
        for entry, row, swap in zip(of_entries, of_rows, of_swaps, strict=True)
    )
    return f"INSERT INTO {view} VALUES ({'), ('.join(parts)})"  # noqa: S608 - only our own words


def short_values(step: PreparedStep) -> tuple[Any, ...]:
    """Return the variables of ``insert_short`` that stay the same."""
    values: list[Any] = []
    for entry, events in zip(step.entries, step.events, strict=True):
        values += (entry.account, entry.label, entry.length_s, events.onwards, events.text)
    for pin in step.pins:
        values += (pin.label, pin.period)
    return (*values, step.row.customer, step.row.day_starts, step.row.terms_id)


@cache
def insert_short(entries: int, pins: int, swaps: int) -> str:
    """Return the statement for the short form. Its variables are the time, ``short_values``, and then the swaps."""
    variables = (f"?{number}" for number in count(2))
    length = max(entries, swaps)

    def take(items: int, fields: int) -> list[list[str]]:
        return [list(islice(variables, fields)) for _ in range(items)] + [["NULL"] * fields] * (length - items)

    columns = (take(entries, 5), take(pins, 2), take(1, 3), take(swaps, _SWAP_FIELDS))
    parts = (
        ", ".join(["?1", str(position) if position < entries else "NULL", *entry, *pin, *row, *swap])
        for position, (entry, pin, row, swap) in enumerate(zip(*columns, strict=True))
    )
    return f"INSERT INTO short_part VALUES ({'), ('.join(parts)})"  # noqa: S608 - only our own words
