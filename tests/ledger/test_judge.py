"""Any number of workers count as one, whatever happens to them or to their store (``judge.py``).

``LEDGER_SEEDS=1000-1200`` runs other histories.
"""

from __future__ import annotations

import os
from collections import Counter
from itertools import count

import pytest

from ezthrottle_provider.ledger.redis_store import RedisStore
from tests.ledger.judge import History

pytestmark = pytest.mark.usefixtures("patient_sync")

FIRST, LAST = map(int, os.environ.get("LEDGER_SEEDS", "0-12").split("-"))
STEPS = 200


@pytest.fixture(autouse=True)
def _one_calendar(monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.inbound.quotas.periods.calendar_clock", lambda clock: clock)


@pytest.fixture(params=["file", "Redis"])
def options(request, tmp_path):
    options = {"usage_db": str(tmp_path / "usage.db"), "secret": "s" * 32}
    if request.param == "file":
        return options
    server = request.getfixturevalue("store_server")
    return options | {"redis_url": server.url, "namespace": server.fresh_namespace()}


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
