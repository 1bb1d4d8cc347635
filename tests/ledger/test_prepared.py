"""What is prepared only saves time: workers that use it answer, count and bill like those that decide anew."""

import random
from collections import Counter
from contextlib import ExitStack, closing

import pytest

from ezthrottle_provider import Customer, Provider
from ezthrottle_provider.inbound.quotas.preparation import Preparation
from ezthrottle_provider.instrumentation import QuotaNearlyUsed
from ezthrottle_provider.ledger.file_store import FileStore
from ezthrottle_provider.ledger.prepared import Events
from ezthrottle_provider.ledger.redis_store import RedisStore
from ezthrottle_provider.testing import FakeClock, RecordingHook

from .histories import FIRST, LAST, _one_calendar, options
from .judge import START
from .named_requests import get

__all__ = ["_one_calendar", "options"]

pytestmark = pytest.mark.usefixtures("patient_sync")

TIERS = {
    "free": {"quota": ["12/day", "60/month"], "free_statuses": [500]},
    "hourly": {"quota": "25/hour", "overage": "allow", "overage_price": 0.5, "max_overage": 10, "max_concurrent": 2},
    "pro": {"quota": "20/month", "overage": "allow", "overage_price": 0.01, "quota_alerts": [50, 100]},
}
ROUTES = [{"path": "/search", "quota": "9/day"}]


def history(seed, options):
    """Return all that two workers show of a history. Redis's hours follow the real clock, so they never end here."""
    chance = random.Random(seed)
    clock = FakeClock(START)
    alerts = RecordingHook()
    customers = {name: Customer(name, tier=tier) for name, tier in zip(("a%", "bé", "c"), TIERS, strict=True)}
    shown = []
    with ExitStack() as stack:
        workers = [
            stack.enter_context(closing(Provider(tiers=TIERS, routes=ROUTES, clock=clock, **options))) for _ in "12"
        ]
        for worker in workers:
            worker.hooks.add(alerts)
        for _ in range(300):
            worker = chance.choice(workers)
            name = chance.choice(list(customers))
            event = chance.choices(["request", "credit", "charge", "plan", "time"], [90, 2, 2, 2, 4])[0]
            # This outlasts what a worker remembers of a used-up quota.
            clock.advance(1)
            if event == "request":
                shown.append(get(worker, customers[name], chance.choices(["/", "/search", "/fail"], [8, 2, 1])[0]))
            elif event == "credit" and get(worker, customers[name])[0] == 200:
                worker.credit(customers[name], 1)
            elif event == "charge":
                worker.charge(customers[name], {chance.choice(["requests", "tokens"]): 2})
            elif event == "plan":
                tier = chance.choice(["free", "pro"])
                customers["a%"] = Customer("a%", tier=tier, billing_day=chance.choice([1, 15]))
            elif event == "time" and "redis_url" not in options:
                clock.advance(chance.choice([3_000, 86_400, 12 * 86_400]))

        for worker in workers:
            worker.runtime.accounting.quotas.ledger.flush()
        used = {name: [one.used for one in workers[0].usage(customer)] for name, customer in customers.items()}
        # A request that is first charged under its customer's last plan may raise that plan's alert.
        events = [one for one in alerts.of(QuotaNearlyUsed) if one.customer != "id:a%"]
        alerted = [(one.customer, one.percent, one.used) for one in events]
        return shown, used, alerted, workers[0].report(days=True)


def both_histories(seed, options, monkeypatch):
    """Return the history with all that is prepared and the one without, and how often the short form has applied."""
    short = Counter()
    for store in (FileStore, RedisStore):

        def send_short(*arguments, send=store.send_short):
            sent = send(*arguments)
            short[sent is not None] += 1
            return sent

        monkeypatch.setattr(store, "send_short", send_short)

    prepared = history(seed, options)
    monkeypatch.setattr(Preparation, "find", Preparation._prepare)
    others = {key: options[key] + "-anew" for key in ("usage_db", "namespace") if key in options}
    return prepared, history(seed, options | others), short[True]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST, LAST))
def test_a_history_is_the_same_if_each_request_decides_anew(options, seed, monkeypatch):
    prepared, anew, short_steps = both_histories(seed, options, monkeypatch)
    for expected, actual in zip(anew, prepared, strict=True):
        assert expected == actual
    assert short_steps > 20


@pytest.mark.slow
def test_control_a_short_form_that_passes_over_an_alert_fails(options, monkeypatch):
    monkeypatch.setattr(Events, "text", "")
    prepared, anew, _ = both_histories(0, options, monkeypatch)
    assert anew != prepared
