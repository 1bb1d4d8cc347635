"""The report equals what the clients' own log says, whatever has happened meanwhile (``invoice_judge.py``).

``LEDGER_SEEDS=1000-1200`` runs other histories.
"""

from collections import Counter

import pytest
import redis

from ezthrottle_provider.inbound.quotas import invoicing, periods

from .histories import FIRST, LAST, _one_calendar, options
from .invoice_judge import Months

__all__ = ["_one_calendar", "options"]

pytestmark = pytest.mark.usefixtures("patient_sync")

STEPS = 150


def months_of(seed, options):
    def end_minutes():
        with redis.Redis.from_url(options["redis_url"]) as client:
            for key in client.scan_iter(f"*{options['namespace']}*1 minute*", 10_000):
                client.delete(key)

    return Months(seed, options, end_minutes) if "redis_url" in options else Months(seed, options)


def test_a_few_weeks_are_billed_as_the_log_says(options):
    months_of(1, options).run(50)


@pytest.mark.slow
# In the last history, a worker remembers the earlier billing day of a customer without a quota.
@pytest.mark.parametrize("seed", sorted({*range(FIRST, LAST), 1076}))
def test_random_months_are_billed_as_the_log_says(options, seed):
    months = months_of(seed, options)
    months.run(STEPS)
    assert Counter({200: 1, "pass_time": 1, "amount": 1}) <= months.seen


@pytest.mark.slow
@pytest.mark.parametrize("options", ["file"], indirect=True)
def test_control_a_new_billing_day_that_begins_a_new_month_fails(options, monkeypatch):
    monkeypatch.setattr(invoicing, "period_after", lambda last, *arguments: periods.period_of(*arguments))
    with pytest.raises(AssertionError):
        months_of(1, options).run(2 * STEPS)


@pytest.mark.slow
@pytest.mark.parametrize("options", ["file"], indirect=True)
def test_control_usage_that_is_lost_in_an_outage_fails(options, monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.ledger.backlog.Backlog.add", lambda backlog, step, now: None)
    with pytest.raises(AssertionError):
        months_of(1, options).run(STEPS)
