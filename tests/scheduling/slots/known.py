"""Rows that do not hold yet. One that holds again makes its test fail, until its line here is gone."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

import pytest

__all__ = ["CROWDS", "FLOODS", "ORDINARY", "ORDINARY_FIRST", "rows"]

ORDINARY_FIRST = """
a start among 60 calls of 4 s a second
five customers, 30 calls of 3 s at once each
4 processes start among 300 calls of 0.7 s a second
""".strip().splitlines()
"""With the first arrivals; those below with others. Some requests are later than allowed; none is refused."""

ORDINARY = """
a start among 100 calls of 1.5 s a second
five customers, 30 calls of 3 s at once each
an upstream becomes slower and slower
a search that takes 10 ms, or sometimes 2 s
4 processes, 100 calls to an LLM at once
4 processes start among 300 calls of 0.7 s a second
""".strip().splitlines()

FLOODS = ["200 before 32, 200 ms"]

CROWDS = """
1.2 times 8, 200 ms, chokes, 1 process
3 times 8, 50 ms, chokes, 4 processes
1.2 times 32, 200 ms, chokes, 4 processes
3 times 32, 200 ms, chokes, 4 processes
1.2 times 8, 200 ms, chokes, 4 processes
3 times 8, 200 ms, shares, 4 processes
3 times 8, 200 ms, chokes, 4 processes
3 times 8, 200 ms, chokes, 4 processes, at once
""".strip().splitlines()


def rows(names: Iterable[str], known: Collection[str], *, quick: Collection[str] = ()) -> list[Any]:
    """Return the parameters of a table; ``make promises`` runs those that are not ``quick``."""
    assert set(known) <= set(names), "each is the name of a row"
    fails, long = pytest.mark.xfail(strict=True, reason="known"), pytest.mark.promise
    return [
        pytest.param(name, marks=[*([fails] if name in known else []), *([] if name in quick else [long])])
        for name in names
    ]
