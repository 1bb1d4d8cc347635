"""When the user's ``resolve`` is called, and for how long its results are cached."""

import asyncio
import functools
import random
import threading
import time

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from ezthrottle_provider.customers import Customer
from ezthrottle_provider.inbound.identity.resolver import (
    BUSY,
    FOUND_TTL_S,
    NOT_FOUND_TTL_S,
    RETRY_AFTER_S,
    STALE_TTL_S,
    Lookup,
    LookupResult,
    Lookups,
    Resolver,
    _Threads,
)
from ezthrottle_provider.testing import FakeClock
from testsupport.helpers import soon

pytestmark = pytest.mark.unit

ACME = Customer("acme", tier="pro")


def failure(now):
    return LookupResult(None, now, has_failed=True)


def not_run(lookup):
    raise AssertionError("the pure part runs nothing")


def join(lookups, key, address="a", now=0.0):
    """Join a lookup as one waiting request."""
    joined, evicted = lookups.join(key, address, now, not_run)
    if isinstance(joined, Lookup):
        joined.wakers.add(functools.partial(print, key, address, now))
    return joined, evicted


def resolved(lookups, key, now, customer=ACME, *, failed=False):
    """One whole lookup that nothing delays."""
    lookup, _ = join(lookups, key, now=now)
    assert [lookup] == lookups.start(now)
    lookups.finish(lookup, now, customer=customer, failed=failed)
    return lookup.result


# Caching


def test_found_customer_is_cached_for_a_minute():
    lookups = Lookups()

    assert LookupResult(ACME, FOUND_TTL_S, STALE_TTL_S) == resolved(lookups, "k", 0.0)
    assert ACME == lookups.cached("k", 59.9).customer
    assert lookups.cached("k", 60.0) is None


def test_unknown_key_is_cached_for_ten_seconds():
    lookups = Lookups()

    assert LookupResult(None, NOT_FOUND_TTL_S) == resolved(lookups, "k", 0.0, None)
    assert lookups.cached("k", 9.9).customer is None
    assert lookups.cached("k", 10.0) is None


def test_failed_lookup_falls_back_to_the_last_result_for_ten_minutes():
    lookups = Lookups()
    resolved(lookups, "k", 0.0)

    for now in (60.0, 300.0, 599.0):
        assert ACME == resolved(lookups, "k", now, None, failed=True).customer
        assert ACME == lookups.cached("k", min(now + RETRY_AFTER_S, STALE_TTL_S) - 0.1).customer
    assert lookups.cached("k", 600.0) is None
    assert failure(600.0) == resolved(lookups, "k", 600.0, None, failed=True)


def test_after_a_failure_without_a_last_result_the_next_request_asks_again():
    lookups = Lookups()

    assert failure(0.0) == resolved(lookups, "k", 0.0, None, failed=True)
    assert lookups.cached("k", 0.0) is None


def test_revoked_key_is_not_restored_by_a_failed_lookup():
    lookups = Lookups()
    resolved(lookups, "k", 0.0)
    resolved(lookups, "k", 60.0, None)

    assert resolved(lookups, "k", 70.0, None, failed=True).customer is None


def test_key_that_becomes_valid_leaves_the_negative_cache():
    lookups = Lookups()
    resolved(lookups, "k", 0.0, None)
    resolved(lookups, "k", 10.0)

    assert ACME == lookups.cached("k", 11.0).customer


def test_negative_cache_is_bounded_and_evicts_no_valid_key():
    lookups = Lookups(max_cached=100)
    resolved(lookups, "good", 0.0)
    for number in range(1_000):
        resolved(lookups, f"forged {number}", 1.0, None)

    assert ACME == lookups.cached("good", 2.0).customer
    assert lookups.cached("forged 999", 2.0) is not None
    assert lookups.cached("forged 0", 2.0) is None
    assert len(lookups._not_found) <= 100


def test_cache_of_valid_keys_is_bounded_and_evicts_the_oldest():
    lookups = Lookups(max_cached=100)
    for number in range(101):
        resolved(lookups, f"k{number}", 0.0)

    assert lookups.cached("k0", 1.0) is None
    assert lookups.cached("k100", 1.0) is not None
    assert len(lookups._found) <= 100


# Queuing


def test_at_most_16_calls_run_at_once():
    lookups = Lookups()
    waiting = [join(lookups, f"k{number}", f"a{number}")[0] for number in range(20)]

    assert waiting[:16] == lookups.start(0.0)
    assert [] == lookups.start(0.0)
    assert (16, 4) == (lookups.running, lookups.waiting)
    lookups.finish(waiting[3], 0.1, customer=ACME, failed=False)
    assert waiting[16:17] == lookups.start(0.1)


def test_requests_with_the_same_key_share_one_lookup():
    lookups = Lookups()
    first, _ = join(lookups, "k", "a")
    second, _ = join(lookups, "k", "b")
    lookups.start(0.0)
    third, _ = join(lookups, "k", "c")

    assert first is second is third
    assert 1 == lookups.running
    assert 3 == len(first.wakers)


def rounds_until_honest_lookup(honest_address):
    """In how many rounds of 16 calls an honest lookup starts that comes after a flood of 900 from one address."""
    lookups = Lookups()
    for number in range(900):
        join(lookups, f"forged {number}", "flood")
    honest, _ = join(lookups, "honest", honest_address)
    for round_ in range(100):
        started = lookups.start(round_ * 0.1)
        if honest in started:
            return round_
        for lookup in started:
            lookups.finish(lookup, round_ * 0.1, customer=None, failed=False)
    raise AssertionError("it never started")


def test_a_flood_of_lookups_from_one_address_does_not_delay_another_address():
    assert 0 == rounds_until_honest_lookup("honest")


def test_control_lookup_from_the_flooding_address_waits_behind_the_flood():
    assert 900 // 12 == rounds_until_honest_lookup("flood")


def test_addresses_are_served_round_robin_and_each_in_order():
    lookups = Lookups(limit=1)
    for key, address in [("a1", "a"), ("a2", "a"), ("a3", "a"), ("b1", "b"), ("b2", "b"), ("c1", "c")]:
        join(lookups, key, address)
    order = []
    while started := lookups.start(0.0):
        order.append(started[0].key)
        lookups.finish(started[0], 0.0, customer=None, failed=False)

    assert ["a1", "b1", "c1", "a2", "b2", "a3"] == order


def test_full_queue_evicts_from_the_address_with_most_lookups():
    lookups = Lookups(limit=1, max_waiting=10)
    flood = [join(lookups, f"forged {number}", "flood")[0] for number in range(10)]

    honest, evicted = join(lookups, "honest", "honest")
    assert flood[9] is evicted
    assert evicted.result.customer is None
    assert 10 == lookups.waiting
    assert [flood[0]] == lookups.start(0.0)
    lookups.finish(flood[0], 0.0, customer=None, failed=False)
    assert [honest] == lookups.start(0.0)


def test_full_queue_rejects_the_address_that_filled_it():
    lookups = Lookups(limit=1, max_waiting=10)
    for number in range(10):
        join(lookups, f"forged {number}", "flood")

    assert (failure(0.0), None) == join(lookups, "one more", "flood")
    assert 10 == lookups.waiting


def test_number_of_waiters_per_lookup_is_bounded():
    lookups = Lookups(max_waiting=10)
    joined = [join(lookups, "k", "a", now)[0] for now in range(11)]

    assert 1 == len(set(joined[:10]))
    assert isinstance(joined[10], LookupResult)


def test_queued_lookup_times_out():
    lookups = Lookups(limit=1)
    running, waiting = join(lookups, "k1")[0], join(lookups, "k2")[0]
    lookups.start(0.0)

    assert not lookups.time_out(waiting, 0.9)
    assert lookups.time_out(waiting, 1.0)
    assert failure(1.0) == waiting.result
    assert 0 == lookups.waiting
    assert not lookups.time_out(waiting, 1.0)
    lookups.finish(running, 1.0, customer=None, failed=False)
    assert [] == lookups.start(1.0)


def test_timeout_restarts_when_the_call_starts():
    lookups = Lookups(limit=1)
    first, second = join(lookups, "k1")[0], join(lookups, "k2")[0]
    lookups.start(0.0)
    lookups.finish(first, 0.9, customer=ACME, failed=False)
    lookups.start(0.9)

    assert not lookups.time_out(second, 1.5)
    assert lookups.time_out(second, 1.9)


def test_timed_out_call_keeps_its_slot_and_gets_no_new_waiters():
    lookups = Lookups(limit=1)
    hanging, _ = join(lookups, "k")
    lookups.start(0.0)
    lookups.time_out(hanging, 1.0)

    assert 1 == lookups.running
    assert isinstance(join(lookups, "k", now=10.0)[0], LookupResult)
    assert isinstance(join(lookups, "another key", now=10.0)[0], LookupResult), "every call hangs"


def test_late_result_of_a_timed_out_call_is_cached():
    lookups = Lookups(limit=1)
    late, _ = join(lookups, "k")
    lookups.start(0.0)
    lookups.time_out(late, 1.0)
    lookups.finish(late, 3.0, customer=ACME, failed=False)

    assert ACME == lookups.cached("k", 3.1).customer
    assert 0 == lookups.running
    assert isinstance(join(lookups, "another key", now=3.1)[0], Lookup)


def test_lookup_without_waiters_does_not_start():
    lookups = Lookups(limit=1)
    running, abandoned, shared = (join(lookups, key)[0] for key in ("k1", "k2", "k3"))
    join(lookups, "k3", "b", 1.0)
    lookups.start(0.0)
    lookups.leave(abandoned, *abandoned.wakers)
    lookups.leave(shared, next(iter(shared.wakers)))
    lookups.finish(running, 0.5, customer=None, failed=False)

    assert [shared] == lookups.start(0.5)
    assert 0 == lookups.waiting


# Patience


def gives_up_at(lookups, key, address="a", now=0.0, threads=100):
    lookup, _ = lookups.join(key, address, now, not_run, 10.0, threads)
    return max(lookup.deadline, lookup.patient_until) - now


def test_only_a_key_without_a_last_result_is_waited_for_within_max_wait():
    lookups = Lookups()
    resolved(lookups, "known", 0.0)
    assert [1.0, 10.0] == [gives_up_at(lookups, key, now=100.0) for key in ("known", "new")]


def test_the_slow_lookups_of_one_address_leave_places_and_half_of_the_threads():
    lookups = Lookups()
    assert [10.0] * 4 + [1.0] * 16 == [gives_up_at(lookups, f"forged {n}", "flood", threads=8) for n in range(20)]
    assert 12 == len(lookups.start(0.0))
    assert 10.0 == gives_up_at(lookups, "honest", "honest", threads=8)
    assert ["honest"] == [lookup.key for lookup in lookups.start(0.0)]


@pytest.mark.parametrize(("took_s", "customer", "expected"), [(2.0, None, 1.0), (0.5, None, 10.0), (2.0, ACME, 10.0)])
def test_an_address_gets_no_patience_after_a_slow_lookup_that_has_found_nobody(took_s, customer, expected):
    lookups = Lookups()
    gives_up_at(lookups, "first")
    lookups.finish(*lookups.start(0.0), took_s, customer=customer, failed=False)
    assert [expected, 10.0] == [gives_up_at(lookups, f"key {now}", now=now) for now in (3.0, 63.0)]


class LookupsMachine(RuleBasedStateMachine):
    """In any order of events the bounds hold, and nothing is left at the end."""

    @initialize()
    def begin(self):
        self.lookups = Lookups(limit=2, max_waiting=4, max_cached=5)
        self.now = 0.0
        self.waiters: list[tuple[Lookup, object]] = []
        self.running: list[Lookup] = []

    @rule(key=st.sampled_from("klmnopqr"), address=st.sampled_from("abc"))
    def look_up(self, key, address):
        if self.lookups.cached(key, self.now) is not None:
            return
        joined, evicted = self.lookups.join(key, address, self.now, not_run, 10.0, threads=4)
        assert evicted is None or evicted.result is not None
        if isinstance(joined, Lookup):
            waker = functools.partial(print)
            joined.wakers.add(waker)
            self.waiters.append((joined, waker))
        self.running += self.lookups.start(self.now)

    @precondition(lambda self: self.running)
    @rule(data=st.data(), customer=st.sampled_from([ACME, None]), failed=st.booleans())
    def settle(self, data, customer, failed):
        lookup = self.running.pop(data.draw(st.integers(0, len(self.running) - 1)))
        self.lookups.finish(lookup, self.now, customer=customer, failed=failed)
        assert lookup.result is not None
        self.running += self.lookups.start(self.now)

    @precondition(lambda self: self.waiters)
    @rule(data=st.data())
    def leave(self, data):
        lookup, waker = self.waiters.pop(data.draw(st.integers(0, len(self.waiters) - 1)))
        self.lookups.leave(lookup, waker)

    @rule(seconds=st.sampled_from([0.1, 1.0, 7.0, 70.0, 700.0]))
    def advance_clock(self, seconds):
        self.now += seconds
        for lookup, _ in self.waiters:
            self.lookups.time_out(lookup, self.now)

    @invariant()
    def the_bounds_hold(self):
        if not hasattr(self, "lookups"):
            return
        lookups = self.lookups
        assert len(self.running) == lookups.running <= 2
        assert sum(map(len, lookups._queues.values())) == lookups.waiting <= 4
        assert len(lookups._active) == lookups.running + lookups.waiting
        assert max(len(lookups._found), len(lookups._not_found)) <= 5
        assert all(queue for queue in lookups._queues.values())

    def teardown(self):
        while self.waiters:
            self.lookups.leave(*self.waiters.pop())
        while self.running:
            self.lookups.finish(self.running.pop(), self.now, customer=None, failed=True)
        assert [] == self.lookups.start(self.now)
        assert not self.lookups._patient_by_address
        assert not self.lookups._running_by_address
        assert (0, 0, 0, {}) == (
            self.lookups.running,
            self.lookups.waiting,
            self.lookups._overdue,
            self.lookups._active,
        )


TestLookupsMachine = LookupsMachine.TestCase
TestLookupsMachine.settings = settings(max_examples=25)


# The drivers: asyncio and threads


class FakeResolve:
    """A user's function, sync and async. It records its calls, and returns, raises or hangs until released."""

    def __init__(self, result=ACME):
        self.result = result
        self.calls: list[str] = []
        self.at_once = self.most_at_once = 0
        self.hanging = False
        self.entered = threading.Semaphore(0)
        self.released = threading.Event()
        self.failures: list[str] = []

    def sync(self, key):
        self.calls.append(key)
        self.at_once += 1
        self.most_at_once = max(self.most_at_once, self.at_once)
        self.entered.release()
        if self.hanging:
            assert self.released.wait(10)
        self.at_once -= 1
        if isinstance(self.result, Exception):
            raise self.result
        return self.result

    async def coroutine(self, key):
        if self.hanging:
            self.calls.append(key)
            await asyncio.Event().wait()
        return self.sync(key)


def from_asyncio(resolver, key, address):
    return asyncio.run(resolver.resolve(key, address))


def from_a_thread(resolver, key, address):
    return resolver.resolve_blocking(key, address)


@pytest.fixture(params=["sync", "coroutine"])
def function_kind(request):
    return request.param


@pytest.fixture(params=[from_asyncio, from_a_thread])
def look_up(request):
    return request.param


def resolver_of(accounts, function_kind, clock=None, **bounds):
    return Resolver(
        getattr(accounts, function_kind),
        on_failure=accounts.failures.append,
        clock=clock or FakeClock(),
        lookups=Lookups(**bounds),
    )


def test_resolve_is_called_once_with_the_key_as_latin_1_text(function_kind, look_up):
    accounts = FakeResolve()
    resolver = resolver_of(accounts, function_kind)

    assert ACME == look_up(resolver, b"k\xe9y\x00", "a").customer
    assert ACME == look_up(resolver, b"k\xe9y\x00", "b").customer
    assert ["kéy\x00"] == accounts.calls
    assert [] == accounts.failures


def test_unknown_key_is_not_a_failure(function_kind, look_up):
    accounts = FakeResolve(None)

    assert LookupResult(None, NOT_FOUND_TTL_S) == look_up(resolver_of(accounts, function_kind), "key", "a")
    assert [] == accounts.failures


@pytest.mark.parametrize(
    ("result", "error"),
    [
        (KeyError("key"), "KeyError at test_resolver.py:"),
        ("acme", "TypeError: it returned str, not a Customer or None"),
        (b"", "TypeError: it returned bytes, not a Customer or None"),
        (0, "TypeError: it returned int, not a Customer or None"),
    ],
)
def test_exception_or_invalid_result_is_reported_and_falls_back_to_the_last_result(
    function_kind, look_up, result, error
):
    accounts, clock = FakeResolve(), FakeClock()
    resolver = resolver_of(accounts, function_kind, clock)
    look_up(resolver, "key", "a")
    clock.advance(FOUND_TTL_S)
    accounts.result = result

    assert ACME == look_up(resolver, "key", "a").customer
    assert look_up(resolver, "another key", "a").customer is None
    assert [error, error] == [reported.rstrip("0123456789") for reported in accounts.failures]


def test_a_sync_function_that_returns_a_coroutine_is_a_failure(look_up):
    accounts = FakeResolve()

    assert (
        look_up(Resolver(lambda key: accounts.coroutine(key), on_failure=accounts.failures.append), "k", "a")
        is not None
    )
    assert ["TypeError: it returned coroutine, not a Customer or None"] == accounts.failures


def test_hanging_call_times_out(function_kind, look_up):
    accounts = FakeResolve()
    accounts.hanging = True
    resolver = resolver_of(accounts, function_kind, time.monotonic, timeout_s=0.02)

    assert look_up(resolver, "key", "a").customer is None
    accounts.released.set()
    assert ["TimeoutError"] == accounts.failures


def test_late_result_from_a_thread_is_cached():
    accounts, clock = FakeResolve(), FakeClock()
    accounts.hanging = True
    resolver = resolver_of(accounts, "sync", clock, limit=1)
    lookup, woken = begin_blocking(resolver, "key")
    assert accounts.entered.acquire(timeout=10)
    clock.advance(1.0)
    assert 0 == resolver._remaining_s(lookup)
    assert woken.is_set()
    assert failure(1.0) == resolver.resolve_blocking("key", "a")

    woken.clear()
    accounts.released.set()
    assert woken.wait(10)
    assert ACME == resolver.resolve_blocking("key", "a").customer
    assert ["TimeoutError", BUSY] == accounts.failures


def begin_blocking(resolver, key):
    """The first half of ``resolve_blocking``: the caller has joined and its call has begun."""
    woken = threading.Event()
    return resolver._join(key, "a", woken.set, resolver._thread_runner(key)), woken


async def test_a_hundred_tasks_with_one_key_make_one_call(function_kind):
    accounts = FakeResolve()
    resolver = resolver_of(accounts, function_kind)
    outcomes = await asyncio.gather(*(resolver.resolve("key", f"a{number}") for number in range(100)))

    assert {ACME} == {outcome.customer for outcome in outcomes}
    assert 1 == len(accounts.calls)


def in_threads(number, target):
    threads = [threading.Thread(target=target, args=(n,)) for n in range(number)]
    for thread in threads:
        thread.start()
    return threads


def test_twenty_threads_with_one_key_make_one_call(function_kind):
    accounts, outcomes = FakeResolve(), []
    resolver = resolver_of(accounts, function_kind)
    for thread in in_threads(20, lambda n: outcomes.append(resolver.resolve_blocking("key", f"a{n}"))):
        thread.join(10)

    assert [ACME] * 20 == [outcome.customer for outcome in outcomes]
    assert 1 == len(accounts.calls)


def test_at_most_16_threads_call_at_once_and_all_requests_get_a_result():
    accounts, outcomes = FakeResolve(), []
    accounts.hanging = True
    resolver = resolver_of(accounts, "sync")
    threads = in_threads(40, lambda n: outcomes.append(resolver.resolve_blocking(f"key {n}", f"a{n}")))
    for _ in range(16):
        assert accounts.entered.acquire(timeout=10)
    accounts.released.set()
    for thread in threads:
        thread.join(10)

    assert [ACME] * 40 == [outcome.customer for outcome in outcomes]
    assert accounts.most_at_once <= 16
    assert (0, 0) == (resolver._lookups.running, resolver._lookups.waiting)


async def test_a_lookup_begun_by_a_thread_is_shared_with_a_task():
    accounts = FakeResolve()
    accounts.hanging = True
    resolver = resolver_of(accounts, "sync")
    _, woken = begin_blocking(resolver, "key")
    task = asyncio.create_task(resolver.resolve("key", "b"))
    await asyncio.to_thread(accounts.entered.acquire, timeout=10)
    accounts.released.set()

    assert ACME == (await task).customer
    assert await asyncio.to_thread(woken.wait, 10)
    assert 1 == len(accounts.calls)


async def test_cancelling_waiters_leaks_nothing(function_kind):
    accounts = FakeResolve()
    accounts.hanging = True
    resolver = resolver_of(accounts, function_kind, limit=1)
    tasks = [asyncio.create_task(resolver.resolve(f"key {n % 50}", f"a{n % 7}")) for n in range(100)]
    await soon(lambda: accounts.calls)
    random.Random(1).shuffle(tasks)
    for task in tasks:
        task.cancel()
    assert {asyncio.CancelledError} == {type(end) for end in await asyncio.gather(*tasks, return_exceptions=True)}

    lookups = resolver._lookups
    assert (1, 0, {}) == (lookups.running, lookups.waiting, dict(lookups._queues))
    accounts.released.set()
    (running,) = lookups._active.values()
    assert set() == running.wakers
    if running.task is not None:
        running.task.cancel()
    await soon(lambda: not lookups.running)
    assert {} == lookups._active


async def test_call_continues_when_its_first_waiter_is_cancelled():
    accounts = FakeResolve()
    gate = asyncio.Event()

    async def function(key):
        await gate.wait()
        return ACME

    resolver = Resolver(function, on_failure=accounts.failures.append)
    first, second = (asyncio.create_task(resolver.resolve("key", "a")) for _ in range(2))
    await asyncio.wait([first], timeout=0)
    first.cancel()
    await asyncio.wait([first])
    gate.set()

    assert ACME == (await second).customer


async def test_evicted_lookup_returns_immediately():
    accounts = FakeResolve()
    accounts.hanging = True
    resolver = resolver_of(accounts, "coroutine", limit=1, max_waiting=2)
    tasks = [asyncio.create_task(resolver.resolve(f"key {n}", "flood")) for n in range(4)]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    assert tasks[3].result().customer is None, "the flood filled the queue itself"
    honest = asyncio.create_task(resolver.resolve("honest", "honest"))

    assert (await tasks[2]).customer is None
    assert [BUSY, BUSY] == accounts.failures
    for task in (*tasks[:2], honest):
        task.cancel()
    await asyncio.wait(tasks)


def test_lookups_that_cannot_start_fail_without_exhausting_the_stack():
    accounts = FakeResolve()
    resolver = resolver_of(accounts, "sync", limit=1, max_waiting=5_000)

    def run(lookup):
        raise RuntimeError("can't start new thread")

    lookups = [resolver._lookups.join(str(n), "a", 0.0, run)[0] for n in range(5_000)]
    resolver._run(resolver._lookups.start(0.0))

    assert {failure(0.0)} == {lookup.result for lookup in lookups}
    assert ["RuntimeError"] * 5_000 == accounts.failures


def test_idle_threads_exit_without_losing_a_job():
    threads = _Threads(idle_s=0.0)
    for _ in range(500):
        done = threading.Event()
        threads.submit(done.set)
        assert done.wait(10)


def test_raw_key_is_not_shown_in_a_repr_or_kept_after_the_lookup(function_kind, look_up):
    accounts = FakeResolve()
    resolver = resolver_of(accounts, function_kind)
    look_up(resolver, "very-secret-key", "a")
    lookup = Lookup("hash", "a", 0.0, resolver._thread_runner("very-secret-key"))

    shown = repr(vars(resolver)) + repr(resolver) + repr(lookup) + repr(resolver._lookups._found)
    assert "very-secret-key" not in shown
