"""What a job client's methods cost in its process and in Redis, beside huey, and with few and many stored jobs."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from random import Random
from typing import Any, Final

from ezthrottle_provider import EZThrottle
from loadtests.harness.limiters.setups import Store, pid_of
from loadtests.harness.peers.destination import Destination
from testsupport.redis_servers import redis_server

from .timing import Row, in_turns

_FEW, _MANY = 1_000, 100_000
_MAX_GROWTH: Final = 1.5
_GOAL_IN_REDIS: Final = 3.0
_READS: Final = (
    "status of a waiting job",
    "list 100 jobs",
    "list queued jobs",
    "list completed jobs",
    "list failed jobs",
)

Call = Callable[[], object]


def rows(store: Store, random: Random) -> Iterator[Row]:
    with ExitStack() as stack:
        url = stack.enter_context(Destination()).url
        servers = {size: stack.enter_context(redis_server(own=True)) for size in (_FEW, _MANY) if store == "Redis"}
        pids = list(map(pid_of, servers.values()))
        few, many = (_calls(stack, url, servers[size].url if servers else "", size, random) for size in (_FEW, _MANY))

        for name, (ours, peer, calls) in many.items():
            sizes = {"few": few[name][0]} if name in _READS else {}
            used = in_turns({"ours": ours, "peer": peer, **sizes}, calls, also=pids)
            goal = _GOAL_IN_REDIS if servers and name in ("submit_job", "wait for a finished job") else 0.5
            yield Row(name, used["ours"], used["peer"], "huey", goal)
            if sizes:
                yield Row(f"{name}, of {_MANY:,}", used["ours"], used["few"], f"of {_FEW:,}", _MAX_GROWTH)


def _calls(
    stack: ExitStack, url: str, redis_url: str, stored: int, random: Random
) -> dict[str, tuple[Call, Call, int]]:
    """Fill a store of each queue. Return a call to either, and how many make a round."""
    import huey

    options: dict[str, Any] = {"store": f"sqlite:///jobs-{stored}.db", "allow_private": True, "rps": 1_000}
    if redis_url:
        options |= {
            "store": redis_url,
            "encryption_key": "the key of a benchmark on loopback",
        }
        peer = huey.RedisHuey(url=redis_url)
    else:
        peer = huey.SqliteHuey(filename=f"peer-{stored}.db", fsync=True)
    client = stack.enter_context(EZThrottle(**options))
    send = peer.task(name="send")(lambda **job: None)

    def job() -> dict[str, Any]:
        """Half of the jobs are one user's."""
        user = random.choice(["importer", f"user-{random.randrange(200)}"])
        fields = {"method": "POST", "body": {"amount": 5}, "retry_at": time.time() + random.uniform(3_600, 7_200)}
        return {"url": f"{url}/{random.getrandbits(32)}", "user_id": user, **fields}

    done = client.submit_job(url=url)["job_id"]
    client.wait(done, 20)
    peer.put_result("done", {"status": 200})
    waiting = [
        one["job_id"] for _ in range(stored // 1_000) for one in client.submit_many([job() for _ in range(1_000)])
    ]
    _fill(peer, peer.serialize_task(send.s(**job())), stored)

    def peek() -> object:
        return peer.get("done", peek=True)

    def page() -> object:
        return peer.pending(100)

    def submit_with_new_client() -> None:
        with EZThrottle(idle=True, **options) as one:
            one.submit_job(**job())

    def submit_with_new_peer() -> None:
        send(**job())
        peer.storage.close()

    return {
        "status of a waiting job": (lambda: client.status(random.choice(waiting)), peek, 50),
        "wait for a finished job": (lambda: client.wait(done), peek, 50),
        "list 100 jobs": (client.list, page, 3),
        "list queued jobs": (lambda: client.list("queued"), page, 3),
        "list completed jobs": (lambda: client.list("completed"), page, 3),
        "list failed jobs": (lambda: client.list("failed"), page, 3),
        "destinations": (client.destinations, peer.pending_count, 3),
        "submit_job": (lambda: client.submit_job(**job()), lambda: send(**job()), 50),
        "submit 100 jobs": (
            lambda: client.submit_many([job() for _ in range(100)]),
            lambda: [send(**job()) for _ in range(100)],
            1,
        ),
        "open a client, submit, close": (submit_with_new_client, submit_with_new_peer, 3),
    }


def _fill(peer: Any, message: bytes, number: int) -> None:
    if hasattr(peer.storage, "queue_key"):
        peer.storage.conn.lpush(peer.storage.queue_key, *[message] * number)
        return
    with peer.storage.db(commit=True) as cursor:
        cursor.executemany("INSERT INTO task (queue, data, priority) VALUES (?, ?, 0)", [(peer.name, message)] * number)
