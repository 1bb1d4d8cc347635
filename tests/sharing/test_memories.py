"""What workers know about floods reaches their successors through Redis or a file, unless it is damaged or old."""

import json
import time
from contextlib import closing
from math import inf

import pytest
import redis
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider import Provider, WSGIFairQueue
from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.scheduling.protection.floods.inheritance import describe, inherit
from ezthrottle_provider.scheduling.protection.floods.routes import tag_of
from ezthrottle_provider.scheduling.protection.rules import protection_of
from ezthrottle_provider.sharing.flood_board import FileMemories, encode_memory, parse_memory
from ezthrottle_provider.sharing.local_app import LocalApp
from testsupport.helpers import until

FLOODER = tag_of("id:acme")
# As it is stored. Later releases must be able to read this.
STORED = {
    "routes": [[tag_of("GET /"), 200, -1.5, 0.1, 0.2, 0.21, 0.95, True]],
    "bystanders": {
        "usual_use": 2.0,
        "usual_s": 0.2,
        "quick_part": 0.1,
        "held_up_age_s": 3.0,
        "outage_age_s": 1e6,
        "customers": [[7, 0.1, 20]],
    },
    "usual": {"level": 0.5, "levels": [[7, 12]], "parts": [[7, 9.5]]},
    "allowances": [[7, tag_of("GET /"), 40]],
    "company_age_s": 0.1,
    "flood": {
        "flooders": [{"tag": FLOODER, "debt_s": 60.0, "held_s": 30.0, "wave_held_s": 9.0, "is_certain": True}],
        "aliases": [],
        "age_s": 40.0,
        "window": {
            "size": 6.0,
            "accepted": 0.0,
            "has_recurred": True,
            "calm_s": 2.0,
            "harmful_use": 7.0,
            "full_use": None,
            "draining_use": 0.0,
        },
        "processes": 0,
        "harm": None,
        "is_confirmed": True,
    },
}
CONTENT = json.dumps(STORED).encode()


def rules_of(provider):
    return protection_of(provider.runtime.gate.scheduler.pools["default"])


def test_a_worker_passes_on_what_it_has_inherited_but_no_flood_that_it_has_not_seen():
    with closing(Provider()) as provider:
        rules = rules_of(provider)
        inherit(50.0, rules.floods, rules.proof, parse_memory(CONTENT), then=50.0)
        assert describe(50.0, rules.floods, rules.proof).flood is None

        rules.floods.flooders.note_flood(50.0, FLOODER)
        passed_on = json.loads(encode_memory(describe(50.0, rules.floods, rules.proof)))
    assert STORED == passed_on | {"company_age_s": round(passed_on["company_age_s"], 3)}


def test_a_worker_has_its_part_of_the_fleets_window_until_it_has_joined_the_fleet():
    memory = parse_memory(json.dumps(STORED | {"flood": STORED["flood"] | {"processes": 3}}).encode())
    with closing(Provider()) as provider:
        rules = rules_of(provider)
        inherit(50.0, rules.floods, rules.proof, memory, then=50.0)
        assert 2.0 == rules.floods.window.size
        rules.floods.window.change_scope(is_fleet=True, processes=3)
        assert 6.0 == rules.floods.window.size


def test_the_memory_of_a_worker_that_knows_very_much_can_be_read():
    with closing(Provider()) as provider:
        rules = rules_of(provider)
        floods = rules.floods
        for number in range(2000):
            tag = 2**32 - 1 - number
            route = floods.ledger.routes[f"GET /{number}"]
            route.note_times(1.0, 1 / 7, 1 / 3)
            route.learn(1.0, -1 / 3)
            floods.flooders.note_flood(1.0, tag)
            floods.flooders.levels.find(1.0, tag).raise_to(1000)
            floods.ledger.allowances.find(1.0, tag, route).raise_to(1000)
        floods.bystanders.samples.inherit([(2**31 + number, 1 / 3, 200) for number in range(2000)])
        assert parse_memory(encode_memory(describe(1.0, floods, rules.proof))) is not None


@pytest.mark.parametrize(
    "change",
    [
        {"routes": [[1, 200, 1e9, 0.1, 0.2, 0.2, 0.9, True]]},
        {"routes": [[1, 200, -1.5, -0.1, 0.2, 0.2, 0.9, True]]},
        {"routes": STORED["routes"] * 129},
        {"company_age_s": -1.0},
        {"usual": {"level": None, "levels": [], "parts": []}},
        {"flood": STORED["flood"] | {"flooders": []}},
        {"flood": STORED["flood"] | {"window": STORED["flood"]["window"] | {"size": 0.0}}},
        {"padding": " " * 70_000},
    ],
)
def test_an_implausible_memory_is_ignored(change):
    assert parse_memory(json.dumps(STORED | change).encode()) is None


@given(st.integers(0, len(CONTENT) - 30), st.binary(max_size=20))
def test_a_damaged_memory_is_ignored(length, garbage):
    assert parse_memory(CONTENT[:length] + garbage) is None


@pytest.mark.parametrize(("later_s", "found"), [(20.0, (CONTENT, 20.0)), (300.0, (b"", inf)), (-1.0, (b"", inf))])
def test_a_file_has_an_age_and_expires(tmp_path, later_s, found):
    app = LocalApp(InboundConfig(state_dir=str(tmp_path)))
    FileMemories(app, lambda: 1000.0).write("default", CONTENT)
    assert found == FileMemories(app, lambda: 1000.0 + later_s).read("default")


@pytest.mark.parametrize("content", [b"", b"soon\n{}", b"nan\n{}", b"\xff"])
def test_a_file_without_a_time_is_ignored(tmp_path, content):
    files = FileMemories(LocalApp(InboundConfig(state_dir=str(tmp_path))), time.time)
    files.write("default", CONTENT)
    next(tmp_path.glob("*.memory")).write_bytes(content)
    assert (b"", inf) == files.read("default")


class Fleet:
    """Its workers have a ``state_dir`` each, as containers do."""

    def __init__(self, server, folder):
        self.redis = redis.Redis.from_url(server.url)
        self._folder = folder
        self._options = {"redis_url": server.url, "secret": "s" * 32, "namespace": server.fresh_namespace()}
        self.key = f"ez:{{{self._options['namespace']}/default}}:memory"

    def worker(self, name):
        return closing(Provider(trust_keys=True, state_dir=name and str(self._folder / name), **self._options))


@pytest.fixture
def fleet(store_server, tmp_path, patient_sync):
    fleet = Fleet(store_server, tmp_path)
    with closing(fleet.redis):
        yield fleet


def get(provider, key="key", *, in_app=lambda: None):
    def app(environ, start_response):
        in_app()
        start_response("200 OK", [])
        return []

    environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/", "HTTP_X_API_KEY": key, "REMOTE_ADDR": "192.0.2.1"}
    WSGIFairQueue(app, provider=provider)(environ, lambda *arguments: None).close()


def knowledge_in_first_request(provider):
    """Return whether the worker knows a customer's level, and whether it knows the flooder."""
    flooders = rules_of(provider).floods.flooders
    seen = []
    get(provider, in_app=lambda: seen.extend([(7, None) in flooders.levels, FLOODER in flooders]))
    return tuple(seen)


@pytest.mark.parametrize(("age_s", "has_flood"), [(1, True), (40, False)])
def test_the_first_request_finds_the_memory_whose_age_is_told_by_redis(fleet, age_s, has_flood):
    fleet.redis.set(fleet.key, CONTENT, ex=300 - age_s)
    with fleet.worker("new") as new:
        assert (True, has_flood) == knowledge_in_first_request(new)


def test_a_script_inherits_nothing(fleet):
    fleet.redis.set(fleet.key, CONTENT, ex=299)
    with fleet.worker("") as script:
        assert (False, False) == knowledge_in_first_request(script)


@pytest.mark.slow
def test_what_a_worker_has_learnt_replaces_a_damaged_key_and_reaches_another_machine(fleet):
    fleet.redis.rpush(fleet.key, "of another type")
    with fleet.worker("old") as old, fleet.worker("new") as new:

        def has_written():
            for key in "abc":
                get(old, key, in_app=lambda: time.sleep(0.01))
            return fleet.redis.pttl(fleet.key) > 0

        rules_of(old).floods.flooders.levels.find(time.monotonic(), 7).raise_to(10)
        until(has_written)
        assert not old.sharing().alone
        assert (True, False) == knowledge_in_first_request(new)


@pytest.mark.slow
def test_a_worker_whose_first_request_comes_late_reads_again(fleet, monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.inbound.concurrency.flood_memories._FLOODED_EVERY_S", 0.0)
    with fleet.worker("new") as new:
        new.runtime.redis.thread.wait_for_first_poll()
        fleet.redis.set(fleet.key, CONTENT, ex=299)
        get(new)
        until(lambda: FLOODER in rules_of(new).floods.flooders)
