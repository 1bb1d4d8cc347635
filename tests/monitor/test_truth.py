"""Every status message in random scenarios is true. ``python -m tests.monitor.truth 0 300`` checks more of them."""

from dataclasses import replace

import pytest

from ezthrottle_provider.monitor import diagnosis, history, pool_diagnosis
from tests.monitor.truth import check
from testsupport.marks import extended_except

pytestmark = pytest.mark.slow

FLOODED = 7  # the seed of a scenario with few requests


@pytest.mark.parametrize("seed", extended_except(range(2, 10), FLOODED))
def test_every_status_message_matches_the_simulated_requests(seed):
    count, false = check(seed)
    assert (True, []) == (count > 100, false)


def test_control_without_pool_analysis_a_flood_goes_unreported(monkeypatch):
    monkeypatch.setattr(pool_diagnosis.PoolAnalysis, "findings", lambda self: ())
    monkeypatch.setattr(diagnosis, "_detect_rejections", lambda samples: ())
    monkeypatch.setattr(diagnosis, "_LONG_WAIT_S", 1e9)
    assert any("all is well" in line for line in check(FLOODED)[1])


@pytest.mark.extended
def test_control_a_wrong_number_is_noticed(monkeypatch):
    def exaggerate(samples):
        return [replace(one, text=one.text.replace(" sends ", " sends 99")) for one in diagnosis.diagnose(samples)]

    monkeypatch.setattr(history, "diagnose", exaggerate)
    assert any(" sends 99" in line for line in check(FLOODED)[1])
