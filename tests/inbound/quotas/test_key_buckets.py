"""The buckets of a quota by key: in Python and in Lua they decide alike, are bounded, and never count too low."""

from __future__ import annotations

import random
from collections import Counter
from itertools import count, islice

import pytest
import redis

from ezthrottle_provider.inbound.quotas.key_buckets import (
    BUCKET_BYTES,
    BUCKETS,
    MAX_OWN,
    Bucket,
    KeyCounters,
    Limit,
    charge,
)
from ezthrottle_provider.internal.request_keys import hash_key
from ezthrottle_provider.sharing.connection.scripts import read_lua

LIMITS = (Limit("short", 4, 10.0), Limit("long", 9, 60.0))


def place_of(key):
    return KeyCounters.of(hash_key(str(key).encode(), b"secret"))


class Table:
    def __init__(self, *limits):
        self.limits = limits
        self.packed = {}

    def charge(self, now, place, amount=1, *, enforces=True):
        names = [(limit.label, place.bucket) for limit in self.limits]
        buckets = [Bucket(self.packed.get(name, b""), now) for name in names]
        result = charge(buckets, self.limits, place, amount, enforces=enforces)
        self.packed.update(zip(names, [bucket.pack() for bucket in buckets], strict=True))
        return result


@pytest.mark.slow
def test_the_script_decides_like_the_python(store_server):
    # The script reads the time from its last argument instead, so no key may expire by the real clock.
    source = read_lua("keyed_quota").replace("redis.call('TIME')", "{ARGV[#ARGV], 0}")
    source = source.replace("string.format('%.0f', left)", "600000")
    table, chance, now, kinds = Table(*LIMITS), random.Random(1), 1_800_000_000, Counter()
    keys = [f"{store_server.fresh_namespace()}:{limit.label}" for limit in LIMITS]

    with redis.Redis.from_url(store_server.url) as client:
        script = client.register_script(source)
        for _ in range(1500):
            now += chance.choices([0, 2], [96, 4])[0]
            place = place_of(chance.randrange(120))._replace(bucket=0)
            amount, enforces = chance.choice([1, 1, 2, 5]), chance.random() < 0.95
            is_charged, counts = table.charge(now, place, amount, enforces=enforces)

            sizes = [number for limit in LIMITS for number in (limit.amount, int(1000 * limit.length_s))]
            reply = script(
                keys, [f"{place.own:x}", f"{place.shared:x}", MAX_OWN, amount, int(not enforces), *sizes, now]
            )
            assert [is_charged, *(n for one in counts for n in (one.used, 1000 * one.left_s, one.is_shared))] == reply
            kinds[is_charged, counts[1].is_shared] += 1
    assert 4 == len(kinds)


def test_a_key_in_a_shared_counter_gets_nothing_from_the_room_that_others_leave():
    table = Table(Limit("hour", 1, 3600.0))
    places = [place_of(key)._replace(bucket=0) for key in range(MAX_OWN + 1)]
    for place in places[:MAX_OWN]:
        table.charge(0.0, place)
    assert [True, False, True] == [table.charge(now, places[-1])[0] for now in (3000.0, 3700.0, 6600.0)]


def test_a_clock_that_is_set_back_lengthens_no_window():
    table = Table(Limit("minute", 1, 60.0))
    assert [True, False, True] == [table.charge(now, place_of(1))[0] for now in (9000.0, 100.0, 160.0)]


def test_a_bucket_never_outgrows_its_place_in_the_file():
    table = Table(Limit("hour", 1000, 3600.0))
    for key in range(1000):
        table.charge(0.0, place_of(key)._replace(bucket=0))
    assert [BUCKET_BYTES] == [len(packed) for packed in table.packed.values()]
    assert 1000 == sum(used for used, _ in Bucket(table.packed["hour", 0], 0.0)._counters.values())


@pytest.mark.slow
@pytest.mark.parametrize(("keys", "is_harmless"), [(100_000, True), (160_000, False)])
def test_a_hundred_thousand_keys_are_counted_apart(keys, is_harmless):
    """A sixteenth of the buckets stands for all. With a quota of one, each key that meets another is rejected."""
    table = Table(Limit("hour", 1, 3600.0))
    places = [place for key in range(keys) if (place := place_of(key)).bucket % 16 == 0]
    rejected = sum(not table.charge(0.0, place)[0] for place in places)
    assert is_harmless == (rejected / len(places) < 0.001)


@pytest.mark.slow
@pytest.mark.parametrize(("keys", "is_harmless"), [(1_000_000, True), (2_000_000, False)])
def test_a_million_invented_keys_reject_few_new_ones(keys, is_harmless):
    """Sixteen buckets stand for all."""
    table = Table(Limit("hour", 10, 3600.0))
    places = (place_of(key)._replace(bucket=key % 16) for key in count())
    for place in islice(places, keys * 16 // BUCKETS):
        table.charge(0.0, place)
    rejected = sum(not table.charge(0.0, place)[0] for place in islice(places, 300))
    assert is_harmless == (rejected < 3)
