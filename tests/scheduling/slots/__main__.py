"""Print what the tests here measure, for one seed. Use those below 300 to choose constants: the tests have others.

python -m tests.scheduling.slots SEED [WORD ...]    the rows with one of the words in their names
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeVar

from .crowds import CROWDS
from .floods import FLOODS
from .ordinary import ORDINARY, differences

__all__ = ["main"]

RowT = TypeVar("RowT")


def main(arguments: Sequence[str]) -> None:
    """Print the rows, each as soon as it is known."""
    seed, words = int(arguments[0]), arguments[1:]
    nothing_set: dict[str, Any] = {}

    def chosen(rows: Mapping[str, RowT]) -> Iterator[tuple[str, RowT]]:
        return ((name, row) for name, row in rows.items() if not words or any(word in name for word in words))

    for name, app in chosen(ORDINARY):
        print(f"{name:56} {'; '.join(differences(app, nothing_set, seed)) or 'as without the queue'}", flush=True)
    for name, flood in chosen(FLOODS):
        first, settled, work = flood.measure(nothing_set, seed)
        print(f"{name:56} quiet p95 {first:.2f}, then {settled:.2f}; work {work:.2f}", flush=True)
    for name, crowd in chosen(CROWDS):
        print(f"{name:56} useful {crowd.useful(nothing_set, [seed])[0]:.2f}", flush=True)


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    main(sys.argv[1:])
