"""A quota admits exactly its amount, per customer and period."""

from __future__ import annotations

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

from ezthrottle_provider.config import Tier
from ezthrottle_provider.headers import Policy
from ezthrottle_provider.inbound.quotas.counters import CounterTable, Quota
from ezthrottle_provider.inbound.quotas.enforcement import Quotas
from ezthrottle_provider.inbound.quotas.usage_db import UsageRow, read_usage
from ezthrottle_provider.scheduling.callers import Caller, Limits
from ezthrottle_provider.testing import FakeClock
from testsupport.inbound.usage_rows import credit, usage_of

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


def make_quotas(quota, *, clock=None, usage_db="", tier="pro", **options):
    tiers = {tier: Tier(quota=quota, **options)}
    return Quotas(tiers, usage_db=str(usage_db), clock=FakeClock(NOON) if clock is None else clock)


def charge_requests(quotas, sender, requests=1):
    """Charge requests. Return the wait of each, or None if it was admitted."""
    return [quotas.charge(quotas.find(sender)).wait_s or None for _ in range(requests)]


def admitted(quotas, sender, requests):
    return charge_requests(quotas, sender, requests).count(None)


# Without a quota


def test_quotas_are_inactive_if_none_is_configured():
    quotas = make_quotas(None)

    assert not quotas.active
    assert quotas.check(quotas.find(caller())) is None
    assert [None] * 5 == charge_requests(quotas, caller(), 5)
    assert () == quotas.policies(caller())
    quotas.close()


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
    assert DAY_S / 2 == quotas.check(quotas.find(caller())).wait_s

    clock.advance(DAY_S / 2 - 1.0)
    assert 1.0 == quotas.check(quotas.find(caller())).wait_s

    clock.advance(1.0)
    assert quotas.check(quotas.find(caller())) is None
    assert 3 == admitted(quotas, caller(), 5)


def test_check_does_not_use_the_quota():
    quotas = make_quotas("1/day")

    assert [None] * 5 == [quotas.check(quotas.find(caller())) for _ in range(5)]
    assert [None] == charge_requests(quotas, caller())


def test_allowed_overage_is_counted_and_never_rejected(tmp_path):
    quotas = make_quotas("3/month", overage="allow", overage_price=0.5, usage_db=tmp_path / "usage.db")

    assert [None] * 5 == charge_requests(quotas, caller(), 5)
    assert quotas.check(quotas.find(caller())) is None
    assert [
        UsageRow(month="2025-03", customer="id:acme", tier="pro", requests=5, over_quota=2, amount=1.0)
    ] == usage_of(quotas)


def test_rejected_request_is_neither_counted_nor_billed(tmp_path):
    quotas = make_quotas("3/month", overage_price=0.5, usage_db=tmp_path / "usage.db")
    charge_requests(quotas, caller(), 10)

    assert [(3, 0, 0.0)] == [(row.requests, row.over_quota, row.amount) for row in usage_of(quotas)]
    quotas.update({"pro": Tier(quota="4/month")})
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

    quotas.update({"pro": Tier(quota="5/month")})
    assert 2 == admitted(quotas, caller(), 5)

    quotas.update({"pro": Tier(quota="2/month")})
    assert 0 == admitted(quotas, caller(), 5)
    assert 0 == quotas.policies(caller())[0].remaining

    quotas.update({"pro": Tier()})
    assert not quotas.active
    assert 5 == admitted(quotas, caller(), 5)


def test_changing_a_customers_tier_keeps_its_usage():
    quotas = Quotas({"free": Tier(quota="3/month"), "pro": Tier(quota="10/month")}, clock=FakeClock(NOON))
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


def test_a_worker_refunds_its_own_usage_once_and_a_restart_knows_of_it(tmp_path):
    path = tmp_path / "usage.db"
    a, b = (make_quotas("5/month", usage_db=path) for _ in range(2))
    assert [5, 5] == [admitted(quotas, caller(), 9) for quotas in (a, b)]
    credit(a, caller(), {"requests": 2})
    a.close()
    b.close()

    assert [2, 0] == [admitted(quotas, caller(), 9) for quotas in (a, b)]
    a.close()
    b.close()
    again = make_quotas("5/month", usage_db=path)
    assert 0 == admitted(again, caller(), 9)
    credit(again, caller(), {"requests": 10})
    assert 5 == admitted(again, caller(), 9)  # 12 were used, 12 given back
    again.close()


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
        before = quotas.check(quotas.find(caller()))
        results = charge_requests(quotas, caller(), 2)
        results += [
            shortage.wait_s for shortage in (before, quotas.check(quotas.find(caller()))) if shortage is not None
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


def count(table, quota, account, requests=1, now=NOON):
    """Count requests of an account; return how many it has made."""
    found = table.find_or_create(now, quota.window().key(account), quota.window())
    found.used += requests
    return found.used


def test_full_counter_table_evicts_the_least_used():
    table, quota = CounterTable(max_size=1000), Quota("1000/month", lambda: NOON)
    count(table, quota, "id:heavy", 500)
    for number in range(4_000):
        count(table, quota, f"id:{number}")

    assert 1000 == len(table._counters)
    assert 501 == count(table, quota, "id:heavy")


def test_new_counters_displace_the_expired_ones():
    clock = FakeClock(NOON)
    table, quota = CounterTable(max_size=1000), Quota("1000/month", clock)
    for number in range(1000):
        count(table, quota, f"id:{number}")
    clock.advance(31 * DAY_S)
    for number in range(400):
        count(table, quota, f"id:{number}", now=clock())

    assert 400 == len(table._counters)


@pytest.mark.extended
@pytest.mark.slow
def test_many_one_time_addresses_use_bounded_memory_and_evict_no_customer():
    tier = Tier(quota="3/month")
    quotas = Quotas({"pro": tier, "unverified": tier}, clock=FakeClock(NOON))
    charge_requests(quotas, caller(), 3)
    charge_requests(quotas, visitor("192.0.2.1"), 3)
    gc.collect()
    before = len(gc.get_objects())
    for number in range(100_000):
        quotas.charge(quotas.find(visitor(number)))

    gc.collect()
    assert len(gc.get_objects()) - before < 11_000
    assert quotas.check(quotas.find(caller())) is not None
    assert quotas.check(quotas.find(visitor("192.0.2.1"))) is not None


# The file: restarts, processes, forks


def test_customer_counters_survive_a_restart(tmp_path):
    clock = FakeClock(NOON)
    tiers = {
        name: Tier(quota=quota) for name, quota in {"a": "5/hour", "b": "5/day", "c": "5/month", "d": "5/year"}.items()
    }
    for expected in ([3, 3, 3, 3], [2, 2, 2, 2], [0, 0, 0, 0]):
        quotas = Quotas(tiers, usage_db=str(tmp_path / "usage.db"), clock=clock)
        assert expected == [admitted(quotas, caller(f"id:{tier}", tier), 3) for tier in tiers]
        quotas.close()

    clock.advance(DAY_S)
    quotas = Quotas(tiers, usage_db=str(tmp_path / "usage.db"), clock=clock)
    assert [3, 3, 0, 0] == [admitted(quotas, caller(f"id:{tier}", tier), 3) for tier in tiers]
    quotas.close()


def test_counters_reset_on_restart_without_usage_db():
    for _ in range(2):
        assert 3 == admitted(make_quotas("3/month"), caller(), 5)


def test_usage_db_records_usage_without_any_quota(tmp_path):
    quotas = make_quotas(None, usage_db=tmp_path / "usage.db")

    assert quotas.active
    charge_requests(quotas, caller(), 5)
    charge_requests(quotas, visitor("192.0.2.1"), 2)
    assert [("id:acme", 5), ("ip:*", 2)] == [(row.customer, row.requests) for row in usage_of(quotas)]
    quotas.close()


def test_addresses_are_not_written_to_the_file(tmp_path):
    path = tmp_path / "usage.db"
    quotas = make_quotas("3/month", tier="unverified", usage_db=path)
    charge_requests(quotas, visitor("192.0.2.1"), 3)
    quotas.close()

    assert b"192.0.2.1" not in path.read_bytes()
    assert 3 == admitted(make_quotas("3/month", tier="unverified", usage_db=path), visitor("192.0.2.1"), 5)


def test_usage_db_that_is_unreadable_at_startup_is_loaded_later(tmp_path, caplog):
    path = tmp_path / "usage.db"
    first = make_quotas("5/month", usage_db=path)
    charge_requests(first, caller(), 2)
    first.close()
    content = path.read_bytes()
    path.write_bytes(b"spoilt " * 1000)

    quotas = make_quotas("5/month", usage_db=path)
    assert 2 == admitted(quotas, caller(), 2)
    path.write_bytes(content)
    quotas.close()

    assert 1 == admitted(quotas, caller(), 5)
    quotas.close()
    assert [5] == [row.requests for row in read_usage(path)]
    assert 2 == len(caplog.messages)


SERVE = """
    import os, sys
    from ezthrottle_provider.config import Tier
    from ezthrottle_provider.inbound.quotas.enforcement import Quotas
    from ezthrottle_provider.inbound.quotas.usage_db import read_usage
    from ezthrottle_provider.scheduling.callers import Caller, Limits

    path, requests = sys.argv[1], int(sys.argv[2])
    acme = Caller("id:acme", "k", True, Limits(), 5, "pro")
    quotas = Quotas({"pro": Tier(quota="100/year")}, usage_db=path)

    def serve(requests):
        return sum(not quotas.charge(quotas.find(acme)).wait_s for _ in range(requests))
"""


def run(source, *args):
    """Run a script in a process of its own; return what it printed."""
    command = [sys.executable, "-W", "ignore", "-c", textwrap.dedent(source), *map(str, args)]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=30).stdout.strip()


@pytest.mark.extended
def test_two_processes_on_one_file_count_separately_and_report_together(tmp_path):
    path = tmp_path / "usage.db"
    meet = """
    print(serve(requests), flush=True)
    input()
    quotas.close()
    """
    command = [sys.executable, "-c", textwrap.dedent(SERVE + meet), str(path), "60"]
    pair = [subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for _ in range(2)]
    served = [process.stdout.readline().strip() for process in pair]
    for process in pair:
        process.communicate("\n", timeout=30)

    assert ["60", "60"] == served  # both began before either had written
    assert [120] == [row.requests for row in read_usage(path)]
    assert "0" == run(SERVE + "\n    print(serve(requests))", path, 60)  # a third one knows of both


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_forked_worker_starts_from_the_file_and_counts_nothing_twice(tmp_path):
    path = tmp_path / "usage.db"
    fork = """
    def work(requests):
        child = os.fork()
        if child == 0:
            print(serve(requests), flush=True)
            quotas.close()
            os._exit(0)
        os.waitpid(child, 0)

    serve(10)
    quotas.store.lock.acquire()  # as another thread of the parent might hold it at this moment
    work(30)
    work(30)  # a worker that takes the place of another does not begin at the parent's count
    work(100)
    quotas.store.lock.release()
    print(serve(10))
    quotas.close()
    """

    # 10 are the parent's, which has not written them yet; each worker begins with what those before it wrote.
    assert ["30", "30", "40", "10"] == run(SERVE + fork, path, 0).split()
    assert [120] == [row.requests for row in read_usage(path)]
