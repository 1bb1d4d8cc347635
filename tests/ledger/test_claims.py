"""The rule of rates and concurrency limits, and its twin in Redis."""

import sqlite3
from collections import defaultdict
from contextlib import closing
from math import inf
from random import Random

import msgspec
import pytest
import redis

from ezthrottle_provider.ledger import file_limits
from ezthrottle_provider.ledger.file_store import FileStore
from ezthrottle_provider.ledger.limits import ALIVE_FOR_S, TURN_S, Answer, Claim, Limit, Line, address_of, apply_claim
from ezthrottle_provider.ledger.redis_steps import CLAIM, claim_call_of
from ezthrottle_provider.ledger.steps import REJECTS, Entry, Step
from testsupport.sharing.script_replay import NAMES, START_US, Replay, changed

ONE = Limit("one", max_concurrent=1)
PACED = Limit("paced", rps=10.0)


class Rule:
    """The rule with its state in memory. Each worker beats with each of its claims, unless it says otherwise."""

    def __init__(self):
        self.now = START_US / 1e6
        self.woken = []
        self._lines = defaultdict(Line)
        self._beats = {}

    def apply(self, claim):
        def is_alive(worker):
            return worker != claim.retires and self.now - self._beats.get(worker, -inf) < ALIVE_FOR_S

        answer, self.woken = apply_claim(claim, [self._lines[one.name] for one in claim.limits], self.now, is_alive)
        if claim.beats:
            answer.was_alive = is_alive(claim.worker)
            self._beats[claim.worker] = self.now
        return answer

    def take(self, worker, *limits):
        return self.apply(Claim("take", limits, f"{worker}/0", beats=True)).is_granted

    def release(self, worker, limit):
        self.apply(Claim("add", [msgspec.structs.replace(limit, slots=-1, takes_start=False)], f"{worker}/0"))


def test_a_refused_claim_takes_none_of_its_limits():
    rule = Rule()
    assert rule.take("a", ONE)
    assert not rule.take("b", PACED, ONE)
    assert rule.take("c", PACED)


def test_a_freed_slot_wakes_the_first_in_line_and_is_kept_for_it():
    rule = Rule()
    assert [True, False, False] == [rule.take(worker, ONE) for worker in "abc"]
    rule.release("a", ONE)
    assert [("b/0", "one")] == rule.woken
    assert [False, False, True] == [rule.take(worker, ONE) for worker in "acb"]


def test_a_turn_that_is_not_used_goes_to_the_next():
    rule = Rule()
    assert [True, False, False] == [rule.take(worker, ONE) for worker in "abc"]
    rule.release("a", ONE)
    rule.now += TURN_S + 0.001
    assert rule.take("c", ONE)


def test_a_worker_that_leaves_the_line_has_used_no_start():
    rule = Rule()
    assert [True, False] == [rule.take(worker, PACED) for worker in "ab"]
    rule.apply(Claim("leave", [PACED], "b/0"))
    rule.now += 0.1
    assert rule.take("c", PACED)


@pytest.mark.parametrize("beats", [False, True], ids=["silent", "control"])
def test_the_slots_of_a_silent_worker_come_back(beats):
    rule = Rule()
    rule.take("a", ONE)
    for _ in range(2):
        rule.now += 0.8
        rule.apply(Claim("look", [], "a/0", beats=beats))
    assert (not beats) == rule.take("b", ONE)


@pytest.mark.parametrize(("rps", "burst"), [(0.5, 1), (7.0, 1), (200.0, 1), (7.0, 20)])
@pytest.mark.parametrize("seed", range(3))
def test_no_span_has_more_than_the_burst_and_the_rate(rps, burst, seed):
    random = Random(seed)
    rule = Rule()
    starts = []
    for _ in range(300):
        rule.now += random.choice([0.0, random.expovariate(3 * rps), random.expovariate(rps)])
        starts += [rule.now] * rule.take(random.choice("abc"), Limit("paced", rps=rps, burst=burst))
    assert len(starts) > 10
    # Starts that are late by up to 50 ms may catch up.
    assert all(len(starts) - at <= burst + rps * (starts[-1] - start + 0.05) + 0.01 for at, start in enumerate(starts))


# -- Redis

LIMITS = (ONE, PACED, Limit("both", 3, 40.0, 4), Limit("few", 2))


def random_claim(random):
    action = random.choice(["take"] * 5 + ["add"] * 4 + ["look", "leave"])
    limits = []
    for limit in random.sample(LIMITS, random.randint(1, 2)):
        is_release = action == "add" and random.random() < 0.9
        changes = {"slots": -1, "takes_start": False} if is_release else {"stays": random.random() < 0.3}
        limits.append(msgspec.structs.replace(limit, **changes))
    return Claim(action, limits, f"{random.choice('abcd')}/0", beats=True)


def first_difference(client, script, seed):
    random = Random(seed)
    rule = Rule()
    replay = Replay(client, script)
    now_us = START_US
    for step in range(400):
        # No worker stays silent for long, since Redis sweeps at random.
        now_us += random.choice([0, 1_013, 1_013, 20_011, 110_017])
        rule.now = now_us / 1e6
        claim = random_claim(random)
        expected = rule.apply(claim)
        [reply], woken = replay.run_calls(now_us, [(script, *claim_call_of(claim, NAMES))])
        answer = msgspec.convert(msgspec.json.decode(reply)[2], Answer)

        wakeups = [(address_of(worker), name) for worker, name in rule.woken]
        if (pytest.approx(essence_of(expected, claim), abs=1e-4), wakeups) != (essence_of(answer, claim), woken):
            return step, claim, expected, answer
    return None


def essence_of(answer, claim):
    """Nobody reads what a release has left."""
    rooms = answer.rooms if claim.action in ("take", "look") else ()
    return [answer.is_granted, answer.was_alive, *(field for room in rooms for field in msgspec.structs.astuple(room))]


@pytest.fixture
def client(every_server):
    with redis.Redis.from_url(every_server.url, protocol=2, decode_responses=True) as connected:
        yield connected


@pytest.mark.parametrize("seed", range(3))
def test_redis_follows_the_rule(client, seed):
    assert first_difference(client, CLAIM, seed) is None


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("return free_slots(line) > before and", "return free_slots(line) > 0 and"),
        ("since == 0 or math.abs(now - since) < TURN_S", "true"),
        ("if action == 'take' and line.stays then", "if false then"),
    ],
)
def test_control_a_script_without_one_of_its_rules_differs(client, old, new):
    assert any(first_difference(client, changed(CLAIM, old, new), seed) for seed in range(3))


def test_redis_forgets_what_a_dead_worker_has_left(client):
    replay = Replay(client, CLAIM)
    dead = Claim("take", [Limit(str(number), 1) for number in range(20)], "dead/0", beats=True)
    replay.run_calls(START_US, [(CLAIM, *claim_call_of(dead, NAMES))])
    for second in range(2, 200):
        beat = Claim("look", [], "live/0", beats=True)
        replay.run_calls(START_US + 1_000_000 * second, [(CLAIM, *claim_call_of(beat, NAMES))])
    assert ["worker live/0"] == client.hkeys(NAMES.key("limits"))


# -- the file


def test_the_file_applies_a_claim_and_a_quota_together_or_not_at_all(tmp_path):
    def send(worker, account):
        quota = Entry(account, "1 hour", "fixed-window", 1, 3600, now + 3600, check=REJECTS, cost=1)
        return store.send(Step([quota], claim=Claim("take", [ONE], worker, beats=True)), now, 1.0, None).is_applied

    now = START_US / 1e6
    with closing(FileStore(tmp_path / "usage.db")) as store:
        store.connect(0)
        assert [True, False] == [send("a/0", "id:acme"), send("b/0", "id:globex")]
        now += 2 * ALIVE_FOR_S
        assert [False, True] == [send("c/0", "id:acme"), send("b/0", "id:globex")]


def test_the_file_forgets_what_a_dead_worker_has_left(tmp_path):
    now = START_US / 1e6
    with closing(FileStore(tmp_path / "usage.db")) as store:
        store.connect(0)
        store.send(Step((), claim=Claim("take", [ONE, PACED], "dead/0", beats=True)), now, 1.0, None)
        store.send(Step((), claim=Claim("take", [Limit("kept", 1)], "live/0", beats=True)), now + 5, 1.0, None)
    with closing(sqlite3.connect(tmp_path / "usage.db")) as db:
        db.execute(file_limits.SWEEP, {"now": now + 5, "rows": 100})
        assert [("kept",), ("worker live/0",)] == db.execute("SELECT name FROM ezthrottle_limits").fetchall()
