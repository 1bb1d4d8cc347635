"""Lets the assertions of the contract show the values that differ."""

import pytest

pytest.register_assert_rewrite(f"{__package__}.contract")
