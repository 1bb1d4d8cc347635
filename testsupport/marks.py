"""Divides the parameters of a test between the runs for each change and ``make test-extended``."""

from __future__ import annotations

from collections.abc import Iterable

import pytest


def extended_except(values: Iterable[object], *quick: object) -> list[object]:
    """Return the values as parameters that are marked ``extended``, except for the ``quick`` ones."""
    values = list(values)
    assert all(one in values for one in quick)
    return [one if one in quick else pytest.param(one, marks=pytest.mark.extended) for one in values]
