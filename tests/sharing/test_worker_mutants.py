"""A worker's mutant disables one behaviour, and does not crash the code that calls it."""

from __future__ import annotations

import pytest

from ezthrottle_provider.scheduling import Scheduler
from ezthrottle_provider.scheduling.protection.rules import PoolProtection
from ezthrottle_provider.sharing.exchange.state import ProcessState
from testsupport.sharing.apps import apply_mutant

pytestmark = pytest.mark.unit


def test_mutant_without_degraded_mode_ignores_a_failed_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    # This restores the real method after the test.
    monkeypatch.setattr(ProcessState, "record_failure", ProcessState.record_failure)
    apply_mutant("no degraded mode")
    state = ProcessState(Scheduler(protect=PoolProtection, slots=1), process="p")

    state.record_failure(0.0, rejected=False)

    assert not state.alone
