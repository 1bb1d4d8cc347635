"""Divides the parameters of a test between ``make test``, ``make test-system`` and ``make test-extended``."""

from collections.abc import Collection, Iterable
from itertools import cycle, islice, product

import pytest


def extended_except(values: Iterable[object], *quick: object) -> list[object]:
    """Return the values as parameters that are marked ``extended``, except for the ``quick`` ones."""
    return _marked_except(pytest.mark.extended, list(values), quick)


def slow_except(values: Iterable[object], *quick: object) -> list[object]:
    """Return the values as parameters that are marked ``slow``, except for the ``quick`` ones."""
    return _marked_except(pytest.mark.slow, list(values), quick)


def _marked_except(mark: pytest.MarkDecorator, values: list[object], quick: Collection[object]) -> list[object]:
    assert all(one in values for one in quick)
    return [one if one in quick else pytest.param(one, marks=mark) for one in values]


def each_value_once(*axes: Collection[object]) -> list[object]:
    """Return all combinations as parameters. All are marked ``extended``, except for a few that have each value."""
    quick = list(islice(zip(*map(cycle, axes), strict=True), max(map(len, axes))))
    return [one if one in quick else pytest.param(*one, marks=pytest.mark.extended) for one in product(*axes)]
