"""What an API announces to one process holds for all, from their next call on. Each pacer here stands for a process."""

import time

import pytest

from ezthrottle_provider import Throttle
from ezthrottle_provider.errors import TurnTimeoutError
from ezthrottle_provider.outbound.client_mode import adapters
from ezthrottle_provider.outbound.limiter.redis_link import REJOIN_S
from testsupport.redis_servers import OwnServer, Proxy

pytestmark = pytest.mark.usefixtures("patient_redis")

HOST = "api.example.com"
FAST, SLOW = {"X-EZTHROTTLE-RPS": "1000"}, {"X-EZTHROTTLE-RPS": "0.5"}


@pytest.fixture
def process(store_server: OwnServer):
    store_server.flush()
    started = []

    def start(redis_url=store_server.url, max_wait=20, **limits):
        adapters._pacers.clear()
        started.append(Throttle(redis_url=redis_url, max_wait=max_wait, destinations={HOST: {"rps": 1_000, **limits}}))
        return started[-1]

    yield start
    for throttle in started:
        throttle._core.pacer.close()


def call(throttle, headers=None):
    with throttle.turn(HOST, key="key") as turn:
        turn.report(200, headers)


def limiter_of(throttle):
    [key] = throttle._core.pacer._keys.values()
    return key.limiter


def test_a_cut_and_a_rise_reach_a_process_that_has_heard_another_rate(process):
    first, second = process(), process()
    call(second, FAST)
    call(first, {"X-EZTHROTTLE-RPS": "50"})
    call(second)
    assert 50 == limiter_of(second).rps

    call(first, FAST)
    call(second)
    assert 1_000 == limiter_of(second).rps


def test_the_first_call_after_a_cut_is_booked_at_the_new_rate(process):
    first, second, third = process(), process(), process(max_wait=0.5)
    for each in (third, second):
        call(each, FAST)
    call(first, SLOW)
    call(second)
    with pytest.raises(TurnTimeoutError):
        call(third)


def test_a_rate_that_a_process_heard_long_ago_does_not_undo_a_cut(process):
    idle, busy = process(), process()
    for _ in range(3):
        call(idle, FAST)
    call(busy, {"X-EZTHROTTLE-RPS": "50"})
    call(idle)
    call(busy)
    assert [50, 50] == [limiter_of(idle).rps, limiter_of(busy).rps]


def test_a_small_cut_goes_with_the_next_call(process):
    first, second = process(), process()
    call(first, FAST)
    call(first, {"X-EZTHROTTLE-RPS": "980"})
    call(first)
    call(second)
    assert 980 == pytest.approx(limiter_of(second).rps, rel=0.001)


def test_max_rps_caps_only_the_process_that_sets_it(process):
    capped, free = process(max_rps=100, rps=100), process(rps=500)
    call(capped, FAST)
    call(free)
    call(capped)
    assert [100, 1_000] == [limiter_of(capped).rps, limiter_of(free).rps]


def test_a_process_that_knows_only_the_cut_fails_no_call_after_the_rise(process):
    first, second = process(), process(max_wait=1)
    call(second, FAST)
    with first.turn(HOST, key="key") as slow_call:
        call(second, SLOW)
        slow_call.report(200, {"X-EZTHROTTLE-RPS": "2000"})
    for _ in range(3):
        call(second)


def test_a_limit_that_a_process_heard_before_does_not_undo_a_cut(process):
    first, second = process(), process()
    ten = {**FAST, "X-EZTHROTTLE-MAX-CONCURRENT": "10"}
    call(first, ten)
    with first.turn(HOST, key="key") as earlier:
        earlier.report(200, ten)
        call(second, {**FAST, "X-EZTHROTTLE-MAX-CONCURRENT": "2"})
    call(first)
    call(second)
    assert [2, 2] == [limiter_of(first).fixed_concurrency, limiter_of(second).fixed_concurrency]


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["budget", "budget_total"])
@pytest.mark.parametrize("is_closed", [False, True], ids=["idle", "closed"])
def test_what_was_spent_without_redis_is_not_spent_again(process, store_server, setting, is_closed):
    """One process has more work at once, before the others can have reported."""

    def spend_all(throttle):
        for calls in range(100):
            try:
                call(throttle)
            except TurnTimeoutError:
                return calls
        return 100

    with Proxy(*store_server.address) as proxy:
        workers = [process("redis://{}:{}".format(*proxy.address), 2.5, **{setting: ["30/day"]}) for _ in range(3)]
        for worker in workers * 2:
            call(worker)
        proxy.refuse()
        proxy.cut()
        spent = 6 + sum(map(spend_all, workers))
        if is_closed:
            for worker in workers[1:]:
                worker._core.pacer.close()
        proxy.pass_through()
        spent += spend_all(workers[0])
        time.sleep(REJOIN_S)
        spent += spend_all(workers[0]) + spend_all(process(max_wait=1, **{setting: ["30/day"]}))
    assert 27 <= spent <= 32
