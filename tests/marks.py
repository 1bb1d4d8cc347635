"""Divides the parameters of a test between ``make test`` and ``make promises``."""

from __future__ import annotations

from collections.abc import Iterable

import pytest


def promised_except(values: Iterable[object], *quick: object) -> list[object]:
    """Return the values as parameters that are marked ``promise``, except for the ``quick`` ones."""
    values = list(values)
    assert all(one in values for one in quick)
    return [one if one in quick else pytest.param(one, marks=pytest.mark.promise) for one in values]
