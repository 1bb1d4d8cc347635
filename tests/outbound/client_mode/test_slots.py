"""Processes lease the slots of a concurrency limit from a real Redis."""

import random
import secrets
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from ezthrottle_provider.outbound.limiter.machine.file import MachineFile
from ezthrottle_provider.outbound.limiter.machine.state import SharedState
from ezthrottle_provider.outbound.limiter.messages import parse_slots, slots_call
from ezthrottle_provider.outbound.limiter.redis_link import redis_connector
from ezthrottle_provider.outbound.limiter.round_trip import NAMES
from ezthrottle_provider.outbound.limiter.slots import Slots
from ezthrottle_provider.outbound.rules.ratelimit.limiter import RateLimiter, RateLimitInfo, RateSettings
from testsupport.helpers import until
from testsupport.redis_servers import RedisServer


@pytest.fixture
def sync(store_server: RedisServer, patient_redis: None) -> Iterator[Callable]:
    """A function that sends the claim of a process. ``meanwhile`` runs before the reply is applied."""

    def send(slots: Slots, lease_s: float = 60.0, meanwhile: Callable = lambda: None) -> None:
        claim = slots.build_claim()
        [reply] = client.call([slots_call(NAMES, str(id(slots)), lease_s, [claim])])
        meanwhile()
        slots.apply_reply(0.0, claim, *parse_slots(reply, 1))

    with closing(redis_connector(store_server.url)()) as client:
        yield send


def processes(count: int, limit: int | None, demand: int = 10) -> list[Slots]:
    name = secrets.token_hex(8)
    alone = SharedState(MachineFile(None), name)
    made = [Slots(name, RateLimiter(RateSettings(max_concurrent=limit)), alone) for _ in range(count)]
    for slots in made:
        slots.set_demand(0.0, "key", demand)
    return made


@pytest.mark.parametrize(("count", "limit"), [(2, 1), (3, 7), pytest.param(12, 5, marks=pytest.mark.slow)])
@pytest.mark.slow
def test_any_order_of_events_keeps_the_limit_and_serves_every_process(sync: Callable, count: int, limit: int) -> None:
    draw = random.Random(count)
    all_slots = processes(count, limit)
    started: Counter[Slots] = Counter()
    peaks = set()

    def step(slots: Slots) -> None:
        if slots.in_flight and draw.random() < 0.3:
            slots.finish(0.0)
        while slots.free:
            slots.start()
            started[slots] += 1
        peaks.add(sum(one.in_flight for one in all_slots))

    for _ in range(1_500):
        slots = draw.choice(all_slots)
        sync(slots, meanwhile=lambda slots=slots: step(slots))
        step(slots)
    assert limit == max(peaks)
    assert min(started[slots] for slots in all_slots) >= 0.5 * started.total() / count


def test_slots_expire_with_their_holder(sync: Callable) -> None:
    dead, alive = processes(2, 3)
    sync(dead, lease_s=0.5)
    assert 3 == dead.free
    until(lambda: alive.free == 3, meanwhile=lambda: sync(alive), within_s=20)


def test_control_a_lease_that_lasts_keeps_its_slots(sync: Callable) -> None:
    holder, other = processes(2, 3)
    sync(holder)
    sync(other)
    assert (3, 0) == (holder.free, other.free)


def test_a_limit_announced_to_one_process_binds_all_and_counts_their_earlier_requests(sync: Callable) -> None:
    told, busy, new = processes(3, None, demand=0)
    busy.in_flight = 2
    sync(busy)
    info = RateLimitInfo(rps=50, max_concurrent=3)
    told.limiter.record_response(0.0, 0.1, info)
    told.record_response(0.0, info, 0)
    sync(told)

    new.set_demand(0.0, "key", 10)
    for _ in range(2):
        sync(new)
    assert (50, 3, 1) == (new.limiter.rps, new.limit, new.free)
