"""Stores with restrictions: a Redis that denies INFO or long commands, and an old SQLite."""

import re
import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
import redis

import ezthrottle_provider
from ezthrottle_provider.errors import AdmissionError, StoreError
from ezthrottle_provider.outbound.jobs.stores.redis.connections import Connections
from ezthrottle_provider.outbound.jobs.stores.redis.encoding import KEYS
from ezthrottle_provider.outbound.jobs.stores.redis.scripts import BATCH
from ezthrottle_provider.outbound.jobs.stores.sqlite.schema import StoreFile
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.redis_client.scripts import Script
from testsupport.helpers import until
from testsupport.redis_servers import redis_server

pytestmark = pytest.mark.slow

# These are the ``ttl_ms`` of their batches.
WORKER = 5_000
SUBMITTER = 1_500
JOIN = ("join", 10, "", 1)


@pytest.fixture(scope="module")
def server():
    """A server that logs every command, also those of scripts."""
    with redis_server(own=True) as server:
        server.ask("ACL", "SETUSER", "app", "on", ">word", "~*", "&*", "+@all", "-@dangerous")
        server.ask("CONFIG", "SET", "slowlog-log-slower-than", "0", "slowlog-max-len", "100000")
        yield server


@pytest.fixture
def store_config(server):
    server.ask("SLOWLOG", "RESET")
    return {"store": server.url.replace("//", "//app:word@"), "namespace": server.fresh_namespace(), "plaintext": True}


def longest_command(server):
    """Return the most arguments of a command in this test. The log shows 31 of them, and counts the others."""
    with redis.Redis.from_url(server.url) as client:
        log = b"\n".join(entry["command"][-40:] for entry in client.slowlog_get(100_000))
    return 31 + max(map(int, re.findall(rb"\((\d+) more arguments\)", log)), default=0)


class Processes:
    """Sends batches in the name of processes that are not subscribed."""

    def __init__(self, server, store_config):
        self._server = server
        self._connections = Connections(store_config["store"], store_config["namespace"])
        self._keys = self._connections.encodings[0].keys
        self._alive = self._keys[[name for name, _ in KEYS].index("alive")]

    def send(self, name, ttl_ms, *commands):
        head = (name * 16, f"{1:016d}", ttl_ms, "channel:", 1, 0, 1, len(commands))
        with closing(self._connections.open()) as client:
            return client.call([(BATCH, self._keys, [str(word) for part in (head, *commands) for word in part])])[0]

    def age(self, names, by_ms):
        for name in names:
            self._server.ask("ZINCRBY", self._alive, str(-by_ms), name * 16)

    def expires_ms(self, name):
        score = self._server.ask("ZSCORE", self._alive, name * 16)
        return None if score is None else int(score)


def test_without_info_a_dead_worker_is_removed_and_jobs_continue(server, store_config, clients, destination):
    client = clients()
    processes = Processes(server, store_config)
    processes.send("a", WORKER, JOIN)
    processes.age("a", 10_000)
    until(lambda: processes.expires_ms("a") is None)
    assert 200 == client.queue_and_wait(destination.url, timeout=10).status_code


def test_after_an_outage_that_a_submitter_cannot_see_a_resent_batch_still_runs_once(server, store_config):
    processes = Processes(server, store_config)
    processes.send("a", WORKER, JOIN)
    reply = processes.send("b", SUBMITTER)
    processes.age("ab", 3_000)
    processes.send("c", SUBMITTER)
    assert reply == processes.send("b", SUBMITTER)
    processes.age("b", 10_000)  # the control: it is forgotten in the end
    processes.send("d", SUBMITTER)
    assert reply != processes.send("b", SUBMITTER)


def test_without_info_a_worker_gets_its_full_ttl_to_resubscribe(server, store_config):
    processes = Processes(server, store_config)
    processes.send("a", WORKER, JOIN)
    processes.age("a", 400)
    now_us, *_ = processes.send("b", WORKER, JOIN)
    assert processes.expires_ms("a") >= now_us // 1000 + 1_500


@pytest.mark.parametrize("count", [3_995, 3_996, 20_001])
def test_a_script_gets_any_number_of_arguments_unchanged(server, store_config, count):
    random = Random(count)
    words = [random.choice(["", "é", random.randbytes(random.randrange(300))]) for _ in range(count - 1)] + [""]
    with closing(RedisClient(store_config["store"], None, names=KeyNames("n"), timeout_s=1.0)) as client:
        [reply] = client.call([(Script("echo", "return ARGV"), ["key"], words)])
    assert [word.encode() if isinstance(word, str) else word for word in words] == reply
    assert longest_command(server) == 3_999 if count == 3_995 else longest_command(server) < 3_999


def test_a_large_batch_needs_no_long_command_and_is_all_or_nothing(server, store_config, clients, closed_url):
    client = clients(idle=True, max_jobs=1_500)
    with pytest.raises(AdmissionError):
        client.submit_many([{"url": closed_url}] * 1_501)
    assert 1_500 == len({job["job_id"] for job in client.submit_many([{"url": closed_url}] * 1_500)})
    assert longest_command(server) <= 3_999


def test_no_statement_needs_a_sqlite_after_3_32():
    newer = re.compile(
        r"ON CONFLICT DO UPDATE|RETURNING|MATERIALIZED|DROP COLUMN|\) STRICT|->>|unixepoch\(|DISTINCT FROM"
        r"|(RIGHT|FULL) (OUTER )?JOIN|sqlite_schema"
    )
    sources = {path: path.read_text("utf-8") for path in Path(ezthrottle_provider.__file__).parent.rglob("*.py")}
    assert [] == [path.name for path, text in sources.items() if newer.search(text)]


def test_old_sqlite_is_rejected_with_the_required_version(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 31, 1))
    with pytest.raises(StoreError, match=r"use one with 3\.32 or newer"):
        StoreFile(tmp_path / "jobs.db", max_bytes=2**20)
