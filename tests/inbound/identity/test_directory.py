"""Which customer a key or an address belongs to."""

import dataclasses
import gc
import logging
import threading

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider.config import CustomerEntry, InboundConfig, Tier
from ezthrottle_provider.customers import Customer
from ezthrottle_provider.inbound.identity.caller_cache import MAX_UNVERIFIED
from ezthrottle_provider.inbound.identity.directory import Directory
from ezthrottle_provider.internal.request_keys import hash_key, public_hash
from ezthrottle_provider.scheduling.callers import Limits
from ezthrottle_provider.testing import FakeClock

pytestmark = pytest.mark.unit

SECRET = b"the secret of these tests"
KEY = b"key of acme"
HASH = hash_key(KEY, SECRET)
ADDRESS = "203.0.113.9"


def make_directory(identify="header:x-api-key", *, secret=SECRET, clock=None, on_failure=lambda error: None, **options):
    config = InboundConfig(identify=identify, **options)
    return Directory(config, secret=secret, on_failure=on_failure, clock=clock or FakeClock())


def values(limits):
    return (limits.weight, limits.rps, limits.max_concurrent)


class FakeResolve:
    """A user's ``resolve`` that maps keys to customers, and records its calls."""

    def __init__(self, **customers):
        self.customers = customers
        self.calls: list[str] = []

    def __call__(self, key):
        self.calls.append(key)
        result = self.customers.get(key)
        if isinstance(result, Exception):
            raise result
        return result


# Identification


def test_unverified_key_is_identified_by_its_address():
    caller = make_directory().lookup(KEY, ADDRESS)

    assert ("ip:203.0.113.9", HASH, False, "unverified") == (caller.customer, caller.key, caller.verified, caller.tier)
    assert 1.0 == caller.limits.weight


def test_forged_keys_are_one_customer_unless_keys_are_trusted():
    keys = [b"forged %d" % number for number in range(1_000)]
    forged, trusted = (
        [one.lookup(key, ADDRESS) for key in keys] for one in (make_directory(), make_directory(trust_keys=True))
    )

    assert 1 == len({caller.customer for caller in forged})
    assert 1_000 == len({caller.key for caller in forged})
    assert 1_000 == len({caller.customer for caller in trusted})


def test_missing_key_is_shown_as_a_dash():
    for trust_keys in (False, True):
        caller = make_directory(trust_keys=trust_keys).lookup(None, ADDRESS)

        assert ("ip:203.0.113.9", "-", False) == (caller.customer, caller.key, caller.verified)


def test_unverified_callers_share_their_limits():
    directory = make_directory(tiers={"unverified": Tier(weight=0.5, max_concurrent=2)})
    one, other = directory.lookup(KEY, ADDRESS), directory.lookup(None, "another address")

    assert one.limits is other.limits
    assert (0.5, None, 2) == values(one.limits)


def test_trusted_key_is_the_same_customer_at_any_address():
    directory = make_directory(trust_keys=True, tiers={"default": Tier(weight=3)})
    caller = directory.lookup(KEY, ADDRESS)

    assert ("key:" + HASH, HASH, True, "default") == (caller.customer, caller.key, caller.verified, caller.tier)
    assert 3 == caller.limits.weight
    assert caller is directory.lookup(KEY, "another address")


def test_the_user_of_the_framework_is_a_verified_customer():
    caller = make_directory("user").lookup("ann", ADDRESS)

    assert ("user:" + hash_key(b"ann", SECRET), True) == (caller.customer, caller.verified)
    assert not make_directory("user").lookup(None, ADDRESS).verified


def test_identify_by_ip_verifies_addresses_only_with_trust_keys():
    assert ("ip:203.0.113.9", "-", False) == dataclasses.astuple(make_directory("ip").lookup(None, ADDRESS))[:3]
    assert ("ip:203.0.113.9", "-", True) == dataclasses.astuple(
        make_directory("ip", trust_keys=True).lookup(None, ADDRESS)
    )[:3]


def test_configured_customer_is_found_by_any_of_its_key_hashes():
    entry = CustomerEntry(tier="pro", rps=7, key_hashes=(public_hash(KEY), public_hash(b"another")))
    directory = make_directory(tiers={"pro": Tier(weight=4, max_concurrent=10)}, customers={"acme": entry})
    one, other = directory.lookup(KEY, ADDRESS), directory.lookup(b"another", ADDRESS)

    assert ("id:acme", HASH, True, "pro") == (one.customer, one.key, one.verified, one.tier)
    assert (4, 7, 10) == values(one.limits)
    assert "id:acme" == other.customer
    assert one.limits is other.limits
    assert not directory.lookup(b"a third", ADDRESS).verified


async def test_resolve_names_the_customer_with_tier_weight_and_priority():
    accounts = FakeResolve(k1=Customer("acme", tier="pro", priority=9), k2=Customer("acme", tier="pro", weight=6))
    directory = make_directory(resolve=accounts, tiers={"pro": Tier(weight=4, rps=50)})

    assert directory.lookup(b"k1", ADDRESS) is None
    found = await directory.resolve(b"k1", ADDRESS)
    assert ("id:acme", True, 9, "pro") == (found.customer, found.verified, found.priority, found.tier)
    assert (4, 50, None) == values(found.limits)
    assert found is directory.lookup(b"k1", "another address")
    assert (6, 50, None) == values((await directory.resolve(b"k2", ADDRESS)).limits)


def test_key_unknown_to_resolve_is_unverified_also_in_blocking_calls():
    accounts = FakeResolve()
    directory = make_directory(resolve=accounts)

    assert directory.lookup(b"k1", ADDRESS) is None
    assert not directory.resolve_blocking(b"k1", ADDRESS).verified
    assert "ip:203.0.113.9" == directory.lookup(b"k1", ADDRESS).customer
    assert directory.lookup(b"k1", "another address") is None
    assert ["k1"] == accounts.calls


def test_resolve_is_not_called_without_a_key_or_for_a_configured_customer():
    directory = make_directory(resolve=FakeResolve(), customers={"acme": CustomerEntry(key_hashes=(public_hash(KEY),))})

    assert not directory.lookup(None, ADDRESS).verified
    assert "id:acme" == directory.lookup(KEY, ADDRESS).customer


def test_verified_key_stays_verified_if_resolve_returns_none_or_fails():
    accounts = FakeResolve(boom=OSError())
    for identify, options in (("user", {}), ("header:x-api-key", {"trust_keys": True})):
        directory = make_directory(identify, resolve=accounts, **options)

        assert directory.resolve_blocking("ann", ADDRESS).verified
        assert directory.resolve_blocking("boom", ADDRESS).verified


def test_a_failing_resolve_makes_callers_unverified_with_an_event_and_never_raises():
    failures: list[str] = []
    directory = make_directory(resolve=FakeResolve(k1=OSError()), on_failure=failures.append)

    assert not directory.resolve_blocking(b"k1", ADDRESS).verified
    assert ["OSError at test_directory.py"] == [failure.partition(":")[0] for failure in failures]


def test_addresses_can_be_resolved_too():
    directory = make_directory("ip", resolve=FakeResolve(**{ADDRESS: Customer("acme")}))

    assert directory.lookup(None, ADDRESS) is None
    assert "id:acme" == directory.resolve_blocking(None, ADDRESS).customer
    assert "id:acme" == directory.lookup(None, ADDRESS).customer
    assert not directory.resolve_blocking(None, "another address").verified


def test_unknown_tier_falls_back_to_default_with_one_warning(caplog):
    failures: list[str] = []
    accounts = FakeResolve(k1=Customer("a", tier="gold"), k2=Customer("b", tier="gold"))
    directory = make_directory(resolve=accounts, tiers={"default": Tier(weight=2)}, on_failure=failures.append)
    with caplog.at_level(logging.WARNING):
        callers = [directory.resolve_blocking(key, ADDRESS) for key in (b"k1", b"k2")]

    assert [("default", 2)] * 2 == [(caller.tier, caller.limits.weight) for caller in callers]
    assert ["UnknownTier"] * 2 == failures
    assert 1 == len(caplog.records)
    assert "'gold'" in caplog.text


def test_resolved_customer_gets_its_configured_settings():
    accounts = FakeResolve(k1=Customer("acme"), k2=Customer("acme", tier="free"))
    entry = CustomerEntry(tier="pro", max_concurrent=3)
    directory = make_directory(
        resolve=accounts, tiers={"pro": Tier(weight=4), "free": Tier()}, customers={"acme": entry}
    )

    caller = directory.resolve_blocking(b"k1", ADDRESS)
    assert ("pro", (4, None, 3)) == (caller.tier, values(caller.limits))
    caller = directory.resolve_blocking(b"k2", ADDRESS)
    assert ("free", (1, None, 3)) == (caller.tier, values(caller.limits))


def test_callers_of_a_shared_queue_keep_their_accounts_and_limits():
    accounts = FakeResolve(k1=Customer("acme", tier="free", weight=9), k2=Customer("other", tier="free"))
    directory = make_directory(resolve=accounts, tiers={"free": Tier(shared_queue=True, max_concurrent=5)})
    one, other = directory.resolve_blocking(b"k1", ADDRESS), directory.resolve_blocking(b"k2", ADDRESS)

    assert ("tier:free", "id:acme", True, False) == (one.queue_name, one.customer, one.verified, one.account_queue)
    assert ("tier:free", "id:other") == (other.queue_name, other.customer)
    assert one.tier_limits is other.tier_limits
    assert (9, None, 5) == values(one.limits)


def test_unverified_callers_can_share_a_queue_and_stay_unverified():
    directory = make_directory(tiers={"unverified": Tier(shared_queue=True)})
    caller = directory.lookup(KEY, ADDRESS)

    assert ("tier:unverified", "ip:203.0.113.9", False) == (caller.queue_name, caller.customer, caller.verified)


# Live changes


def test_update_changes_the_limits_of_queued_callers():
    entry = CustomerEntry(tier="pro", key_hashes=(public_hash(KEY),))
    accounts = FakeResolve(k1=Customer("one", tier="pro"), k2=Customer("two", tier="pro", weight=7))
    directory = make_directory(resolve=accounts, tiers={"pro": Tier(weight=4)}, customers={"acme": entry})
    listed = directory.lookup(KEY, ADDRESS)
    plain, weighted = (directory.resolve_blocking(key, ADDRESS) for key in (b"k1", b"k2"))
    unverified = directory.resolve_blocking(b"k3", ADDRESS)

    directory.update(
        tiers={"pro": Tier(weight=8, rps=50), "unverified": Tier(weight=0.1)},
        customers={"acme": dataclasses.replace(entry, max_concurrent=2)},
    )
    assert (8, 50, 2) == values(listed.limits)
    assert (8, 50, None) == values(plain.limits)
    assert (7, 50, None) == values(weighted.limits)
    assert 0.1 == unverified.limits.weight

    directory.update(tiers={"default": Tier(weight=2)}, customers={})
    assert [2, 2, 7, 1] == [caller.limits.weight for caller in (listed, plain, weighted, unverified)]


def test_update_applies_to_the_next_request_of_a_cached_caller():
    directory = make_directory(trust_keys=True)
    assert "key:" + HASH == directory.lookup(KEY, ADDRESS).customer

    directory.update(
        tiers={"pro": Tier(weight=8)}, customers={"acme": CustomerEntry(tier="pro", key_hashes=(public_hash(KEY),))}
    )
    caller = directory.lookup(KEY, ADDRESS)
    assert ("id:acme", "pro", 8) == (caller.customer, caller.tier, caller.limits.weight)

    directory.update(tiers={}, customers={})
    assert "key:" + HASH == directory.lookup(KEY, ADDRESS).customer


def test_latest_resolve_result_applies_to_all_requests_of_a_customer():
    accounts, clock = FakeResolve(k1=Customer("acme", weight=5)), FakeClock()
    directory = make_directory(resolve=accounts, clock=clock)
    waiting = directory.resolve_blocking(b"k1", ADDRESS)
    clock.advance(60.0)
    accounts.customers["k1"] = Customer("acme", weight=9)

    assert waiting.limits is directory.resolve_blocking(b"k1", ADDRESS).limits
    assert 9 == waiting.limits.weight


@pytest.mark.slow
def test_customer_limits_are_freed_with_their_callers():
    accounts = FakeResolve(**{f"k{number}": Customer(f"c{number}", weight=5) for number in range(100)})
    directory = make_directory(resolve=accounts)
    for number in range(100):
        directory.resolve_blocking(f"k{number}", ADDRESS)
    assert 100 == len(directory._callers._customer_limits)

    directory.update(tiers={}, customers={})
    gc.collect()
    assert 0 == len(directory._callers._customer_limits)


def test_removed_tiers_do_not_accumulate():
    directory = make_directory()
    for number in range(100):
        directory.update(tiers={f"tier {number}": Tier()}, customers={})

    assert {"default", "unverified", "tier 99"} == set(directory._callers.tier_limits)


def test_customer_entry_may_name_an_ip_account():
    directory = make_directory(customers={"ip:203.0.113.9": CustomerEntry(weight=100)})

    assert 100 == directory.lookup(None, ADDRESS).limits.weight
    assert 1 == directory.lookup(None, "203.0.113.10").limits.weight


# The cache


@pytest.mark.parametrize(("trust_keys", "seconds"), [(True, 300.0), (False, 60.0)])
def test_caller_is_cached_for_a_minute_and_that_of_a_known_key_for_five(trust_keys, seconds):
    clock = FakeClock()
    directory = make_directory(trust_keys=trust_keys, clock=clock)
    caller = directory.lookup(KEY, ADDRESS)
    clock.advance(seconds - 0.5)
    assert caller is directory.lookup(KEY, ADDRESS)
    clock.advance(0.5)
    assert caller is not directory.lookup(KEY, ADDRESS)


@pytest.mark.parametrize(("customer", "seconds"), [(Customer("acme"), 60.0), (None, 10.0)])
def test_caching_a_caller_does_not_extend_the_ttl_of_its_resolve_result(customer, seconds):
    accounts, clock = FakeResolve(k1=customer), FakeClock()
    directory = make_directory(resolve=accounts, clock=clock)
    directory.resolve_blocking(b"k1", ADDRESS)
    clock.advance(seconds - 1)
    directory.update(tiers={}, customers={})  # clears the cached caller, but not the result of resolve
    assert directory.resolve_blocking(b"k1", ADDRESS).verified is (customer is not None)
    assert 1 == len(accounts.calls)
    clock.advance(1)
    assert directory.lookup(b"k1", ADDRESS) is None


def test_revoked_key_is_unverified_after_a_minute():
    accounts, clock = FakeResolve(k1=Customer("acme")), FakeClock()
    directory = make_directory(resolve=accounts, clock=clock)
    directory.resolve_blocking(b"k1", ADDRESS)
    accounts.customers.clear()
    clock.advance(60)

    assert directory.lookup(b"k1", ADDRESS) is None
    assert not directory.resolve_blocking(b"k1", ADDRESS).verified
    assert not directory.lookup(b"k1", ADDRESS).verified


def test_cache_of_forged_keys_is_bounded_and_evicts_no_customer():
    directory = make_directory(customers={"acme": CustomerEntry(key_hashes=(public_hash(KEY),))})
    caller = directory.lookup(KEY, ADDRESS)
    for number in range(MAX_UNVERIFIED + 10):
        directory.lookup(b"forged %d" % number, ADDRESS)

    assert caller is directory.lookup(KEY, ADDRESS)
    assert len(directory._cache.by_address) <= MAX_UNVERIFIED
    newest = directory.keys.index_of(b"forged %d" % (MAX_UNVERIFIED + 9))
    assert (newest, ADDRESS) in directory._cache.by_address, "the oldest go first"


def with_key(key):
    return {"headers": [(b"x-api-key", key)], "client": (ADDRESS, 1)}


def keeps_raw(directory, key):
    return repr(key) in repr(vars(directory._cache))


def test_long_key_is_cached_only_by_its_hash():
    directory, long = make_directory(trust_keys=True), b"k" * 257
    caller = directory.identify(with_key(long))

    assert caller is directory.identify(with_key(long))
    assert not keeps_raw(directory, long)


def test_hash_of_a_long_key_does_not_impersonate_its_owner():
    directory = make_directory(trust_keys=True)
    victim = directory.lookup("k" * 300, ADDRESS)

    assert victim.customer != directory.lookup(victim.key, ADDRESS).customer


def test_raw_keys_are_evicted_after_a_minute():
    clock = FakeClock()
    directory = make_directory(clock=clock, customers={"acme": CustomerEntry(key_hashes=(public_hash(KEY),))})
    caller = directory.identify(with_key(KEY))
    directory.identify(with_key(b"another"))
    assert [True, True] == [keeps_raw(directory, key) for key in (KEY, b"another")]

    clock.advance(60)
    directory.lookup(None, ADDRESS)
    assert [False, False] == [keeps_raw(directory, key) for key in (KEY, b"another")]
    assert caller is directory.identify(with_key(KEY))


def test_reprs_contain_no_raw_key_or_secret(caplog):
    directory = make_directory(
        resolve=FakeResolve(**{"very-secret-key": ValueError("very-secret-key")}), secret=b"very-secret-secret"
    )
    caller = directory.resolve_blocking(b"very-secret-key", ADDRESS)

    assert "secret" not in repr(directory) + str(directory) + repr(caller) + caplog.text


def test_threads_see_one_customer_while_the_config_changes():
    entry = CustomerEntry(key_hashes=(public_hash(KEY),))
    directory, seen = make_directory(customers={"acme": entry}), set()
    stop = threading.Event()

    def look_up():
        while not stop.is_set():
            seen.add(directory.lookup(KEY, ADDRESS).customer)

    threads = [threading.Thread(target=look_up) for _ in range(4)]
    for thread in threads:
        thread.start()
    for weight in range(1, 200):
        directory.update(tiers={"default": Tier(weight=weight)}, customers={"acme": entry})
    stop.set()
    for thread in threads:
        thread.join(10)

    assert {"id:acme"} == seen
    assert 199 == directory.lookup(KEY, ADDRESS).limits.weight


# Inputs


def test_directory_reads_the_key_and_address_of_a_request():
    directory = make_directory("bearer")

    assert b"abc" == directory.keys.key_of([(b"authorization", b"Bearer abc")], {})
    assert ADDRESS == directory.client_address.address(ADDRESS, [(b"x-forwarded-for", b"6.6.6.6")])


keys = st.none() | st.binary(min_size=1, max_size=300) | st.text(min_size=1, max_size=300)


@given(keys, st.text(max_size=64), st.booleans())
def test_any_key_and_address_yield_a_caller_that_hides_the_key(key, address, trust_keys):
    directory = make_directory(trust_keys=trust_keys)
    caller = directory.lookup(key, address)

    assert caller == directory.lookup(key, address)
    assert isinstance(caller.limits, Limits)
    assert caller.verified is (trust_keys and key is not None)
    assert key is None or len(key) < 3 or str(key) not in caller.key


async def test_tier_change_replaces_the_customers_limits_object():
    tiers = {"free": Tier(max_concurrent=1), "pro": Tier()}
    accounts = FakeResolve(acme=Customer("acme", tier="free", weight=2.0))
    directory = make_directory(resolve=accounts, tiers=tiers)
    before = await directory.resolve(b"acme", ADDRESS)
    accounts.customers["acme"] = Customer("acme", tier="pro", weight=2.0)
    directory._clock.advance(61.0)
    after = await directory.resolve(b"acme", ADDRESS)
    assert (1, None) == (before.limits.max_concurrent, after.limits.max_concurrent)
    assert before.limits is not after.limits
