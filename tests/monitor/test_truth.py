"""Every status message in random worlds is true. ``make promises`` checks 300 worlds."""

from __future__ import annotations

from dataclasses import replace

import pytest

from ezthrottle_provider.monitor import diagnosis, history, pool_diagnosis
from tests.monitor.truth import check

CALM, FLOODED = 4, 7  # seeds of worlds with few requests


@pytest.mark.parametrize("seed", [CALM, FLOODED])
def test_no_message_is_false(seed):
    count, false = check(seed)
    assert (True, []) == (count > 100, false)


@pytest.mark.promise
@pytest.mark.parametrize("first", range(0, 300, 10))
def test_no_message_is_false_in_300_worlds(first):
    assert [] == [line for seed in range(first, first + 10) for line in check(seed)[1]]


def test_control_a_monitor_that_sees_no_pool_calls_a_flood_well(monkeypatch):
    monkeypatch.setattr(pool_diagnosis.PoolAnalysis, "findings", lambda self: ())
    monkeypatch.setattr(diagnosis, "_LONG_WAIT_S", 1e9)
    assert any("all is well" in line for line in check(FLOODED)[1])


@pytest.mark.promise
def test_control_a_wrong_number_is_noticed(monkeypatch):
    def exaggerate(samples):
        return [replace(one, text=one.text.replace(" sends ", " sends 99")) for one in diagnosis.diagnose(samples)]

    monkeypatch.setattr(history, "diagnose", exaggerate)
    assert any(" sends 99" in line for line in check(FLOODED)[1])
