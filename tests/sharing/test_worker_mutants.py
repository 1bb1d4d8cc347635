"""A worker's mutant disables one behaviour, and does not crash the code that calls it."""

import pytest

from ezthrottle_provider.ledger.equal_parts import EqualParts
from ezthrottle_provider.ledger.limits import Claim, Limit
from testsupport.sharing.apps import apply_mutant

pytestmark = pytest.mark.unit


def test_mutant_without_fallback_mode_refuses_a_claim_without_an_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    # This restores the real method after the test.
    monkeypatch.setattr(EqualParts, "apply", EqualParts.apply)
    apply_mutant("no local fallback")

    answer = EqualParts().apply(0.0, Claim("take", [Limit("acme", 1)]), None, {})

    assert answer is not None
    assert not answer.is_granted
