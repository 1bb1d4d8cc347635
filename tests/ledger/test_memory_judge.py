"""What a worker remembers changes no status and no invoice (``memory_judge.py``).

``LEDGER_SEEDS=1000-1200`` runs other histories.
"""

import pytest

from .histories import FIRST, LAST, options
from .memory_judge import WORKERS, World, judge

__all__ = ["options"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_sync")]


def judge_seed(seed, options):
    others = {key: options[key] + "-cold" for key in ("usage_db", "namespace") if key in options}
    return judge(World(seed, list(WORKERS)[seed % len(WORKERS)]), options, options | others)


# In the last histories, a key comes to a public route from two addresses, a key comes to a route that knows only
# sessions, and an address tries three invalid keys on one route.
@pytest.mark.parametrize("seed", sorted({*range(FIRST, LAST), 1015, 2072, 53011}))
def test_a_warm_worker_and_new_ones_answer_and_bill_alike(options, seed):
    assert judge_seed(seed, options) > 0


@pytest.mark.parametrize("options", ["file"], indirect=True)
def test_control_a_worker_that_trusts_its_memory_fails(options, monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.inbound.middleware.payer.Payer._is_presumed", lambda meter: False)
    monkeypatch.setattr("ezthrottle_provider.inbound.identity.habits.Habits.expects", lambda *arguments: True)
    with pytest.raises(AssertionError):
        judge_seed(0, options)
