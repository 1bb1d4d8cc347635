"""A quota admits exactly its amount, per customer and period."""

import gc
import os
import subprocess
import sys
import textwrap
import threading
from datetime import UTC, datetime

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from ezthrottle_provider.config import InboundConfig, Tier
from ezthrottle_provider.headers import Policy
from ezthrottle_provider.inbound.quotas.billing import Billing
from ezthrottle_provider.inbound.quotas.enforcement import Quotas
from ezthrottle_provider.ledger.patience import Patience
from ezthrottle_provider.loops.steps import run_blocking
from ezthrottle_provider.scheduling.callers import Caller, Limits
from ezthrottle_provider.testing import FakeClock
from testsupport.helpers import ROOT
from testsupport.inbound.usage_rows import Row, read_file, usage_of

pytestmark = pytest.mark.unit

DAY_S = 86_400
LIMITS = Limits()


def at(*date):
    return datetime(*date, tzinfo=UTC).timestamp()


NOON = at(2025, 3, 9, 12)


def caller(customer="id:acme", tier="pro", *, key="k", verified=True):
    return Caller(customer, key, verified, LIMITS, 5, tier)


def visitor(address, tier="unverified"):
    return caller(f"ip:{address}", tier, verified=False)


def on_a_shared_queue(customer, tier="pro"):
    return Caller(customer, "hash", True, LIMITS, 5, tier, account_queue=False)


def quotas_of(tiers, *, clock=None, usage_db=""):
    return Quotas(InboundConfig(tiers=tiers, usage_db=str(usage_db)), clock=clock or FakeClock(NOON))


def make_quotas(quota, *, clock=None, usage_db="", tier="pro", **options):
    quotas = quotas_of({tier: Tier(quota=quota, **options)}, clock=clock, usage_db=usage_db)
    quotas.storage.choose()
    return quotas


def charge_requests(quotas, sender, requests=1):
    """Charge requests. Return the wait of each, or None if it was admitted."""
    steps = (quotas.charge(quotas.find(sender, None, None), Patience()) for _ in range(requests))
    return [run_blocking(step).wait_s or None for step in steps]


def credit(quotas, sender, costs):
    Billing(quotas, InboundConfig()).credit(sender.account, costs)


def admitted(quotas, sender, requests):
    return charge_requests(quotas, sender, requests).count(None)


# Without a quota


def test_quotas_are_inactive_if_none_is_configured():
    quotas = make_quotas(None)

    assert not quotas.active
    assert quotas.check(caller(), None, None) is None
    assert [None] * 5 == charge_requests(quotas, caller(), 5)
    assert () == quotas.policies(caller())
    quotas.ledger.close()


def test_tier_without_a_quota_is_unaffected_by_other_tiers():
    quotas = make_quotas("1/day", tier="free")

    assert quotas.active
    assert 5 == admitted(quotas, caller(tier="pro"), 5)
    assert () == quotas.policies(caller(tier="pro"))
    assert 1 == admitted(quotas, caller(tier="free"), 5)


# Counting


def test_requests_above_the_quota_are_rejected_until_the_period_ends():
    clock = FakeClock(NOON)
    quotas = make_quotas("3/day", clock=clock)

    assert [None, None, None, DAY_S / 2, DAY_S / 2] == charge_requests(quotas, caller(), 5)
    assert DAY_S / 2 == quotas.check(caller(), None, None).wait_s

    clock.advance(DAY_S / 2 - 1.0)
    assert 1.0 == quotas.check(caller(), None, None).wait_s

    clock.advance(1.0)
    assert quotas.check(caller(), None, None) is None
    assert 3 == admitted(quotas, caller(), 5)


def test_check_does_not_use_the_quota():
    quotas = make_quotas("1/day")

    assert [None] * 5 == [quotas.check(caller(), None, None) for _ in range(5)]
    assert [None] == charge_requests(quotas, caller())


def test_allowed_overage_is_counted_and_never_rejected(tmp_path):
    quotas = make_quotas("3/month", overage="allow", overage_price=0.5, usage_db=tmp_path / "usage.db")

    assert [None] * 5 == charge_requests(quotas, caller(), 5)
    assert quotas.check(caller(), None, None) is None
    assert [Row("2025-03", "id:acme", "pro", requests=5, over_quota=2)] == usage_of(quotas)


def test_rejected_request_is_neither_counted_nor_billed(tmp_path):
    quotas = make_quotas("3/month", overage_price=0.5, usage_db=tmp_path / "usage.db")
    charge_requests(quotas, caller(), 10)

    assert [(3, 0)] == [(row.requests, row.over_quota) for row in usage_of(quotas)]
    quotas.configure(InboundConfig(tiers={"pro": Tier(quota="4/month")}))
    assert 1 == admitted(quotas, caller(), 5)


def test_customers_have_a_quota_each_and_keys_of_one_customer_share_it():
    quotas = make_quotas("3/day")

    assert 2 == admitted(quotas, caller(key="k1"), 2)
    assert 1 == admitted(quotas, caller(key="k2"), 2)
    assert 3 == admitted(quotas, caller("id:other"), 5)


def test_on_a_shared_queue_each_customer_still_has_a_quota_of_its_own(tmp_path):
    quotas = make_quotas("3/day", shared_queue=True, usage_db=tmp_path / "usage.db")

    assert 3 == admitted(quotas, on_a_shared_queue("id:a"), 5)
    assert 3 == admitted(quotas, on_a_shared_queue("id:b"), 5)
    assert {"id:a", "id:b"} == {row.customer for row in usage_of(quotas)}


def test_unverified_callers_are_counted_by_address_and_reported_in_one_row(tmp_path):
    quotas = make_quotas("3/day", tier="unverified", usage_db=tmp_path / "usage.db")

    assert 3 == admitted(quotas, visitor("192.0.2.1"), 5)
    assert 3 == admitted(quotas, visitor("192.0.2.2"), 5)
    assert [("ip:*", 6)] == [(row.customer, row.requests) for row in usage_of(quotas)]


@pytest.mark.parametrize("overage", ["reject", "allow"])
@pytest.mark.usefixtures("patient_sync")
def test_threads_together_get_exactly_the_quota(overage, tmp_path):
    quotas = make_quotas("1000/month", overage=overage, usage_db=tmp_path / "usage.db")
    together = threading.Barrier(8)
    got = []

    def flood():
        together.wait()
        got.append(admitted(quotas, caller(), 300))

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        threads = [threading.Thread(target=flood) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    finally:
        sys.setswitchinterval(interval)

    requests, over = (1000, 0) if overage == "reject" else (2400, 1400)
    assert requests == sum(got)
    assert [(requests, over)] == [(row.requests, row.over_quota) for row in usage_of(quotas)]


# Periods


@pytest.mark.parametrize(
    ("quota", "now", "next_period"),
    [
        ("1/day", (2025, 3, 9, 23, 59, 59), (2025, 3, 10)),
        ("1/month", (2025, 1, 1), (2025, 2, 1)),  # 31 days, where limits' months have 30
        ("1/month", (2025, 1, 31, 23, 59, 59), (2025, 2, 1)),
        ("1/month", (2024, 2, 28), (2024, 3, 1)),
        ("1/month", (2024, 2, 29, 12), (2024, 3, 1)),
        ("1/month", (2025, 2, 28), (2025, 3, 1)),
        ("1/month", (2025, 12, 31), (2026, 1, 1)),
        ("1 per 3 months", (2025, 6, 30), (2025, 7, 1)),
        ("1 per 7 days", (2025, 3, 9), (2025, 3, 10)),
        ("1/year", (2024, 12, 31), (2025, 1, 1)),
    ],
)
def test_quota_resets_when_its_calendar_period_ends(quota, now, next_period):
    clock = FakeClock(at(*now))
    quotas = make_quotas(quota, clock=clock)
    left_s = at(*next_period) - at(*now)

    assert [None, left_s] == charge_requests(quotas, caller(), 2)
    clock.advance(left_s - 0.5)
    assert [0.5] == charge_requests(quotas, caller())
    clock.advance(0.5)
    assert [None] == charge_requests(quotas, caller())


def test_shorter_periods_begin_with_a_customers_first_request():
    clock = FakeClock(NOON + 1000.0)
    quotas = make_quotas("2 per 10 minutes", clock=clock)

    assert [None] == charge_requests(quotas, caller())
    clock.advance(599.0)
    assert [None, 1.0] == charge_requests(quotas, caller(), 2)
    assert [None] == charge_requests(quotas, caller("id:other"))
    clock.advance(1.0)
    assert [None] == charge_requests(quotas, caller())
    assert 600 == quotas.policies(caller())[0].reset_s


def test_a_clock_that_is_set_back_locks_nobody_out_for_longer_than_a_window():
    now = NOON + 10 * DAY_S
    quotas = make_quotas("1/minute", clock=lambda: now)
    assert [None, 60.0] == charge_requests(quotas, caller(), 2)

    now = NOON
    assert [60.0] == charge_requests(quotas, caller()), "it forgets nothing"
    now = NOON + 60

    assert [None, 60.0] == charge_requests(quotas, caller(), 2)


# Live changes


def test_changing_a_quota_keeps_the_usage():
    quotas = make_quotas("3/month")
    charge_requests(quotas, caller(), 3)

    quotas.configure(InboundConfig(tiers={"pro": Tier(quota="5/month")}))
    assert 2 == admitted(quotas, caller(), 5)

    quotas.configure(InboundConfig(tiers={"pro": Tier(quota="2/month")}))
    assert 0 == admitted(quotas, caller(), 5)
    assert 0 == quotas.policies(caller())[0].remaining

    quotas.configure(InboundConfig(tiers={"pro": Tier()}))
    assert not quotas.active
    assert 5 == admitted(quotas, caller(), 5)


def test_changing_a_customers_tier_keeps_its_usage():
    quotas = quotas_of({"free": Tier(quota="3/month"), "pro": Tier(quota="10/month")}, clock=FakeClock(NOON))
    charge_requests(quotas, caller(tier="free"), 3)

    assert 7 == admitted(quotas, caller(tier="pro"), 20)


# Credits


def test_credited_units_can_be_used_again():
    quotas = make_quotas(["3/hour", "5/day"])
    assert 3 == admitted(quotas, caller(), 5)

    credit(quotas, caller(), {"requests": 2})
    assert [2, 4] == [policy.remaining for policy in quotas.policies(caller())]
    assert 2 == admitted(quotas, caller(), 5)
    with pytest.raises(ValueError, match="nothing was refunded"):
        credit(quotas, caller("id:nobody"), {"requests": 2})
    assert 3 == admitted(quotas, caller("id:nobody"), 5)  # it had used nothing


def test_credit_in_a_unit_without_a_quota_is_an_error():
    with pytest.raises(ValueError, match="no quota in tokens"):
        credit(make_quotas("3/hour"), caller(), {"tokens": 2})


def test_workers_on_one_file_share_the_quota_and_its_refunds(tmp_path):
    a, b = (make_quotas("5/month", usage_db=tmp_path / "usage.db") for _ in range(2))
    assert [5, 0] == [admitted(quotas, caller(), 9) for quotas in (a, b)]

    credit(a, caller(), {"requests": 2})
    assert [2, 0] == [admitted(quotas, caller(), 9) for quotas in (b, a)]


# Response headers


def test_policy_reports_the_remainder_and_the_reset():
    quotas = make_quotas("3/month", clock=FakeClock(at(2025, 3, 31, 23, 59, 58) + 0.5))

    assert (Policy("quota", 3, window_s=31 * DAY_S, remaining=3, reset_s=2),) == quotas.policies(caller())
    charge_requests(quotas, caller(), 5)
    assert (Policy("quota", 3, window_s=31 * DAY_S, remaining=0, reset_s=2),) == quotas.policies(caller())


def test_unstarted_window_reports_its_full_length():
    assert (Policy("quota", 3, window_s=60, remaining=3, reset_s=60),) == make_quotas("3/minute").policies(caller())


def test_zero_remaining_is_not_reported_if_overage_is_allowed():
    quotas = make_quotas("2/day", overage="allow")
    reported = []
    for _ in range(3):
        charge_requests(quotas, caller())
        reported.append(quotas.policies(caller())[0].remaining)

    assert [1, None, None] == reported


UNITS = st.sampled_from(["second", "minute", "hour", "day", "month", "year"])


@example(now=1.3595810651142477, steps=[], amount=1, multiples=7, unit="second")  # now + 7 - now is more than 7
@settings(max_examples=40)
@given(
    now=st.floats(at(1970, 1, 1), at(2900, 1, 1)),
    steps=st.lists(st.floats(-1e8, 1e8) | st.floats(-2.0, 2.0), max_size=8),
    amount=st.integers(1, 3),
    multiples=st.integers(1, 1000),
    unit=UNITS,
)
def test_a_reset_is_always_ahead_and_at_most_a_period_away(now, steps, amount, multiples, unit):
    quotas = make_quotas(f"{amount} per {multiples} {unit}", clock=lambda: max(0.0, now))
    for step in [0.0, *steps]:
        now += step
        before = quotas.check(caller(), None, None)
        results = charge_requests(quotas, caller(), 2)
        results += [
            shortage.wait_s for shortage in (before, quotas.check(caller(), None, None)) if shortage is not None
        ]
        [policy] = quotas.policies(caller())

        assert all(0.0 < left_s <= policy.window_s for left_s in results if left_s is not None)
        assert 1 <= policy.reset_s <= policy.window_s
        assert 0 <= policy.remaining <= amount


@settings(max_examples=30)
@given(
    requests=st.lists(st.tuples(st.sampled_from("abc"), st.floats(0.0, 3e5)), max_size=60),
    amount=st.integers(1, 4),
    unit=st.sampled_from(["day", "month"]),
)
def test_each_period_admits_all_requests_up_to_the_quota(requests, amount, unit):
    clock = FakeClock(NOON)
    quotas = make_quotas(f"{amount}/{unit}", clock=clock)
    requested, got = {}, {}
    for name, gap_s in requests:
        clock.advance(gap_s)
        bucket = name, datetime.fromtimestamp(clock(), UTC).strftime("%Y-%m-%d"[: 8 if unit == "day" else 5])
        requested[bucket] = requested.get(bucket, 0) + 1
        got[bucket] = got.get(bucket, 0) + admitted(quotas, caller(f"id:{name}"), 1)

    assert {bucket: min(count, amount) for bucket, count in requested.items()} == got


# Bounds


@pytest.mark.extended
@pytest.mark.slow
def test_many_one_time_addresses_use_bounded_memory_and_evict_no_customer(tmp_path):
    quotas = quotas_of({"pro": Tier(quota="3/month"), "unverified": Tier(quota="3/month")}, usage_db=tmp_path / "u.db")
    quotas.storage.choose()
    charge_requests(quotas, caller(), 3)
    charge_requests(quotas, visitor("192.0.2.1"), 3)
    gc.collect()
    before = len(gc.get_objects())
    for number in range(100_000):
        charge_requests(quotas, visitor(number))

    gc.collect()
    assert len(gc.get_objects()) - before < 11_000
    assert [0, 0] == [admitted(quotas, sender, 1) for sender in (caller(), visitor("192.0.2.1"))]
    quotas.ledger.close()


# The file: restarts, processes, forks


def test_customer_counters_survive_a_restart(tmp_path):
    clock = FakeClock(NOON)
    tiers = {
        name: Tier(quota=quota) for name, quota in {"a": "5/hour", "b": "5/day", "c": "5/month", "d": "5/year"}.items()
    }
    for expected in ([3, 3, 3, 3], [2, 2, 2, 2], [0, 0, 0, 0]):
        quotas = quotas_of(tiers, usage_db=tmp_path / "usage.db", clock=clock)
        quotas.storage.choose()
        assert expected == [admitted(quotas, caller(f"id:{tier}", tier), 3) for tier in tiers]
        quotas.ledger.close()

    clock.advance(DAY_S)
    quotas = quotas_of(tiers, usage_db=tmp_path / "usage.db", clock=clock)
    quotas.storage.choose()
    assert [3, 3, 0, 0] == [admitted(quotas, caller(f"id:{tier}", tier), 3) for tier in tiers]
    quotas.ledger.close()


def test_each_provider_of_a_test_has_its_own_counts():
    for _ in range(2):
        assert 3 == admitted(make_quotas("3/month"), caller(), 5)


def test_usage_db_records_usage_without_any_quota(tmp_path):
    quotas = make_quotas(None, usage_db=tmp_path / "usage.db")

    assert quotas.active
    charge_requests(quotas, caller(), 5)
    charge_requests(quotas, visitor("192.0.2.1"), 2)
    assert [("id:acme", 5), ("ip:*", 2)] == [(row.customer, row.requests) for row in usage_of(quotas)]
    quotas.ledger.close()


def test_usage_db_that_is_unreadable_at_startup_is_loaded_later(tmp_path, caplog):
    path = tmp_path / "usage.db"
    first = make_quotas("5/month", usage_db=path)
    charge_requests(first, caller(), 2)
    first.ledger.close()
    content = path.read_bytes()
    path.write_bytes(b"spoilt " * 1000)

    quotas = make_quotas("5/month", usage_db=path)
    assert 2 == admitted(quotas, caller(), 2)
    (repaired := tmp_path / "repaired.db").write_bytes(content)
    repaired.replace(path)
    quotas.ledger.flush()

    assert 1 == admitted(quotas, caller(), 5)
    quotas.ledger.close()
    assert [5] == [row.requests for row in read_file(path)]
    assert 2 == len(caplog.messages)


SERVE = """
    import os, sys
    from tests.inbound.quotas.test_quotas import admitted, caller, make_quotas

    quotas = make_quotas("100/year", usage_db=sys.argv[1])

    def serve(requests):
        return admitted(quotas, caller(), requests)
"""


def run(source, *args):
    """Run a script in a process of its own; return what it printed."""
    command = [sys.executable, "-W", "ignore", "-c", textwrap.dedent(source), *map(str, args)]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=30, cwd=ROOT).stdout.strip()


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_forked_worker_starts_from_the_file_and_counts_nothing_twice(tmp_path):
    path = tmp_path / "usage.db"
    fork = """
    def work(requests):
        child = os.fork()
        if child == 0:
            print(serve(requests), flush=True)
            quotas.ledger.close()
            os._exit(0)
        os.waitpid(child, 0)

    serve(10)
    quotas.ledger._lock.acquire()  # as another thread of the parent might hold it at this moment
    work(30)
    work(30)  # a worker that takes the place of another does not begin at the parent's count
    work(100)
    quotas.ledger._lock.release()
    print(serve(10))
    quotas.ledger.close()
    """

    assert ["30", "30", "30", "0"] == run(SERVE + fork, path).split()
    assert [100] == [row.requests for row in read_file(path)]
