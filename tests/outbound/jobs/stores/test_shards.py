"""A store on a Redis Cluster: its queues are on all nodes, and a child job may be queued on another node.

Many other test files also run on a cluster; ``tests/outbound/conftest.py`` lists them.
"""

import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest
import redis
from redis.crc import key_slot

from ezthrottle_provider.errors import AdmissionError, IdempotencyError
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.states import DUE_BLOCKED, PendingJob, RetryLater
from ezthrottle_provider.outbound.jobs.stores.redis.encoding import KEYS, SHARDS
from ezthrottle_provider.outbound.jobs.stores.redis.sender import Command
from ezthrottle_provider.outbound.jobs.stores.redis.shard import Shard
from ezthrottle_provider.outbound.jobs.stores.redis.store import RedisStore
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api, respond_when
from testsupport.outbound.fixtures import Clients
from testsupport.redis_servers import Cluster, RedisServer, redis_cluster

pytestmark = pytest.mark.slow


@pytest.fixture
def store_config(store_cluster: RedisServer) -> dict[str, Any]:
    """A store on the cluster, which several clients of a test share."""
    return {"store": store_cluster.url, "namespace": store_cluster.fresh_namespace(), "plaintext": True}


@pytest.fixture
def other_api(clients: Clients, destination: API) -> Iterator[API]:
    """An API whose queues are in another shard than those of ``destination``."""
    store = store_of(clients(idle=True))
    with ExitStack() as stack:
        while True:
            other = stack.enter_context(api())
            if shard_of(store, other) is not shard_of(store, destination):
                yield other
                return


def store_of(client: EZThrottle) -> RedisStore:
    store = client._backend.store  # type: ignore[union-attr]
    assert isinstance(store, RedisStore)
    return store


def shard_of(store: RedisStore, api: API) -> Shard:
    return store.shards[0].queue_shard(Job(url=api.url))


def count_rows(client: EZThrottle, name: str) -> int:
    """Count the rows of a kind in all shards."""
    index = [key for key, _ in KEYS].index(name)
    with redis.RedisCluster.from_url(client.store_path) as cluster:
        return sum(cluster.hlen(shard._encoding.keys[index]) for shard in store_of(client).shards)


@pytest.mark.extended
def test_queues_are_spread_over_the_nodes_by_their_destination(clients: Clients, store_config: dict[str, Any]) -> None:
    def jobs(namespace: str) -> list[int]:
        with redis.RedisCluster.from_url(store_config["store"]) as cluster:
            keys = [cluster.keys(f"ez:{{{namespace}/*:jobs", target_nodes=node) for node in cluster.get_primaries()]
            return [sum(map(cluster.hlen, of_node)) for of_node in keys]

    many = f"{store_config['namespace']}-many"
    one = f"{store_config['namespace']}-one"
    clients(namespace=many, idle=True).submit_many([{"url": f"https://api{n}.example.com"} for n in range(400)])
    assert sum(jobs(many)) == 400
    assert min(jobs(many)) >= 60
    clients(namespace=one, idle=True).submit_many(
        [{"url": "https://api.example.com", "user_id": str(n)} for n in range(400)]
    )
    assert sorted(jobs(one)) == [0, 0, 400]  # they share what the destination allows


def test_each_shard_is_in_its_own_range_of_hash_slots(clients: Clients) -> None:
    encodings = [shard._encoding for shard in store_of(clients(idle=True)).shards]
    slots = [{key_slot(key.encode()) for key in (*encoding.keys, encoding.channel)} for encoding in encodings]
    assert [[slot * SHARDS // 16_384 for slot in of_shard] for of_shard in slots] == [
        [shard] for shard in range(SHARDS)
    ]


@pytest.mark.extended
def test_follow_up_job_shares_the_rate_of_its_queue_in_another_shard(
    clients: Clients, destination: API, other_api: API
) -> None:
    client = clients(rps=50)
    started_at = time.monotonic()
    follows = {"url": f"{other_api.url}/follows"}
    jobs = client.submit_many([{"url": destination.url, "on_success": follows}, {"url": other_api.url}] * 10)
    for job in jobs:
        assert client.wait(job["job_id"], timeout=10).status_code == 200
    until(lambda: not client.waiting)
    assert Counter(other_api.paths) == {"/": 10, "/follows": 10}
    assert other_api.calls[-1].at - started_at >= 19 / 50 - 0.02
    until(lambda: not count_rows(client, "tickets"))


@pytest.mark.extended
@pytest.mark.parametrize("is_notified", [True, False])
def test_cancelled_job_with_a_ticket_in_another_shard_is_not_sent(
    clients: Clients, destination: API, other_api: API, monkeypatch: pytest.MonkeyPatch, is_notified: bool
) -> None:
    """This holds even if the other shard could not be notified."""
    gate = threading.Event()

    if not is_notified:
        monkeypatch.setattr(Shard, "remove_tickets", lambda *_: None)
    other_api.always = respond_when(gate.is_set)
    client = clients(destinations={"127.0.0.1": {"max_concurrent": 1}})
    client.submit_job(url=f"{other_api.url}/before")
    until(lambda: other_api.calls)
    job_id = client.submit_job(url=destination.url, on_success={"url": f"{other_api.url}/follows"})["job_id"]
    client.wait(job_id, timeout=10)
    until(lambda: count_rows(client, "tickets"))
    reader = store_of(client).reader
    record = reader.find(job_id)
    assert record is not None
    [(_, follows)] = reader.linked_jobs(record)
    assert client.cancel(follows.id)
    until(lambda: count_rows(client, "tickets") == (not is_notified))
    gate.set()
    client.queue_and_wait(f"{other_api.url}/after", timeout=10)
    assert other_api.paths == ["/before", "/after"]
    until(lambda: not (client.waiting or count_rows(client, "tickets")))


@pytest.mark.extended
@pytest.mark.parametrize(("lost", "calls"), [("end", 2), ("end_ticket", 1)])
def test_worker_death_between_saving_a_job_and_its_ticket_loses_nothing(
    clients: Clients, destination: API, other_api: API, lost: str, calls: int
) -> None:
    """An unfinished job is sent again; the stale ticket of a finished job causes no request."""
    first = clients()
    dead = threading.Event()
    for shard in store_of(first).shards:

        def post(command: Command, *args: Any, post: Any = shard.batcher.post, **options: Any) -> None:
            if command[0] == lost and other_api.calls:
                dead.set()
            if not dead.is_set():
                post(command, *args, **options)

        shard.batcher.post = post  # type: ignore[method-assign]
    first.submit_job(url=destination.url, on_success={"url": other_api.url})
    assert dead.wait(5)
    for shard in store_of(first).shards:
        # Without heartbeats, the worker seems dead.
        shard.batcher.stop_worker()
    second = clients()
    until(lambda: not (second.waiting or count_rows(second, "tickets")))
    assert (len(destination.calls), len(other_api.calls)) == (1, calls)
    for shard in store_of(first).shards:
        del shard.batcher.post  # so that it can be closed


@pytest.mark.extended
def test_jobs_run_once_each_while_their_shard_moves_to_another_node(clients: Clients, destination: API) -> None:
    with redis_cluster() as cluster, closing(clients(store=cluster.url, rps=100)) as client:
        jobs = client.submit_many([{"url": f"{destination.url}/{n}"} for n in range(100)])
        until(lambda: len(destination.calls) > 10)
        _move(cluster, key_slot(shard_of(store_of(client), destination)._encoding.keys[0].encode()))
        for job in jobs:
            assert client.wait(job["job_id"], timeout=10).status_code == 200
        assert len(destination.calls) == 100


def _move(cluster: Cluster, slot: int) -> None:
    """Move a hash slot to another node, as ``redis-cli --cluster reshard`` does."""
    names = {node: str(node.ask("CLUSTER", "MYID")) for node in cluster.nodes}
    source = cluster.nodes[slot * len(cluster.nodes) // 16_384]
    target = next(node for node in cluster.nodes if node is not source)
    target.ask("CLUSTER", "SETSLOT", str(slot), "IMPORTING", names[source])
    source.ask("CLUSTER", "SETSLOT", str(slot), "MIGRATING", names[target])
    host, port = target.address
    keys = source.ask("CLUSTER", "GETKEYSINSLOT", str(slot), "100")
    assert isinstance(keys, list)
    for key in keys:
        source.ask("MIGRATE", host, str(port), str(key), "0", "5000")
    for node in (target, source, *cluster.nodes):
        node.ask("CLUSTER", "SETSLOT", str(slot), "NODE", names[target])


def test_batch_across_shards_is_rejected_as_a_whole(clients: Clients, destination: API, other_api: API) -> None:
    client = clients(max_jobs=5, idle=True)
    with pytest.raises(AdmissionError):
        client.submit_many([{"url": destination.url}] * 3 + [{"url": other_api.url}] * 6)
    assert client.waiting == count_rows(client, "jobs") == 0
    client.submit_many([{"url": destination.url}] * 3 + [{"url": other_api.url}] * 5)
    assert client.waiting == 8


def test_idempotency_key_is_recognized_in_a_batch_across_shards(
    clients: Clients, destination: API, other_api: API
) -> None:
    client = clients(idle=True)
    job = {"url": other_api.url, "idempotent_key": "one", "idempotent_strategy": "unique"}
    job_id = client.submit_job(**job)["job_id"]
    _, again = client.submit_many([{"url": destination.url}, job])
    assert again["job_id"] == job_id
    with pytest.raises(IdempotencyError):
        client.submit_many([{"url": destination.url}, {**job, "body": "another"}])
    assert client.waiting == 2


def test_ticket_of_a_blocked_job_cannot_be_redeemed(clients: Clients, destination: API) -> None:
    client = clients(idle=True)
    shard = shard_of(store_of(client), destination)
    raw = bytes.fromhex(client.submit_job(url=destination.url)["job_id"])
    [found] = shard.reader.rows([raw])
    assert shard.execute("job_row", raw)
    pending = shard.commands.pending_from_row(found)
    blocked = RetryLater(DUE_BLOCKED, 1, 0)
    assert shard.execute(*shard.commands.reschedule(pending, blocked, b"", "any"))
    assert not shard.execute("job_row", raw)


def test_ticket_that_is_added_twice_gives_another_turn(clients: Clients, destination: API) -> None:
    """A job is retried before the ticket of its previous run has been removed."""
    client = clients(idle=True)
    shard = shard_of(store_of(client), destination)
    ticket = shard.commands.encode_ticket(PendingJob(1, 2, 0, Job(url=destination.url), size=0, created_at=0))
    assert [shard.execute("add_ticket", *ticket) for _ in range(2)] == [1, 0]
    assert [shard.execute("end_ticket", "any", ticket[0][:16], 0) for _ in range(3)] == [1, 1, 0]
    assert count_rows(client, "tickets") == count_rows(client, "jobs") == 0
