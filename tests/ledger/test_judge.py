"""Any number of workers count as one, whatever happens to them or to their store (``judge.py``).

``LEDGER_SEEDS=1000-1200`` runs other histories.
"""

from collections import Counter
from itertools import count

import pytest

from ezthrottle_provider.ledger.redis_store import RedisStore
from tests.ledger.histories import FIRST, LAST, _one_calendar, options
from tests.ledger.judge import History

__all__ = ["_one_calendar", "options"]

pytestmark = pytest.mark.usefixtures("patient_sync")

STEPS = 200


def test_a_short_history_ends_as_with_one_counter(options):
    History(seed=3, options_of=lambda: options).run(60)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST, LAST))
def test_a_random_history_ends_as_with_one_counter(options, seed):
    history = History(seed, lambda: options)
    history.run(STEPS)
    assert Counter({200: 1, 429: 1, "pass_time": 1}) <= history.seen


@pytest.mark.slow
def test_control_workers_that_count_for_themselves_fail(tmp_path):
    files = (str(tmp_path / f"{number}.db") for number in count())
    with pytest.raises(AssertionError):
        History(seed=3, options_of=lambda: {"usage_db": next(files)}).run(STEPS)


@pytest.mark.slow
@pytest.mark.parametrize("options", ["Redis"], indirect=True)
def test_control_a_step_that_is_sent_again_under_a_new_number_fails(options, monkeypatch):
    def send(store, step, *arguments, send=RedisStore.send):
        step.number = 0
        return send(store, step, *arguments)

    monkeypatch.setattr(RedisStore, "send", send)
    with pytest.raises(AssertionError):
        History(seed=3, options_of=lambda: options).run(STEPS)
