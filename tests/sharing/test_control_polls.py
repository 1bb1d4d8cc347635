"""A poll of the operators' changes transfers them only if they have changed, whichever release changed them."""

from contextlib import closing

import pytest

from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.sharing.control_store import ControlStore


class Worker:
    def __init__(self, server, names=None):
        names = self.names = names or KeyNames(server.fresh_namespace())
        self.key = names.key("changes")
        self.client = RedisClient(server.url, None, names=names, timeout_s=30.0, connect_timeout_s=30.0)
        self._seen = []
        self.store = ControlStore(names, on_paused=self._seen.append)

    def poll(self):
        self.store.sync(self.client)
        return self._seen[-1]


@pytest.fixture
def worker(server):
    """A worker that has read one pause."""
    worker = Worker(server)
    server.ask("HSET", worker.key, "pause/a", "1 1", "revision", "1")
    with closing(worker.client):
        assert {"a"} == worker.poll()
        yield worker


def test_changes_are_read_again_only_after_a_change(server, worker):
    reads = server.commands()["hgetall"]
    assert {"a"} == worker.poll()
    assert reads == server.commands()["hgetall"]

    worker.store.pause("b", True)
    assert {"a", "b"} == worker.poll() == worker.poll()
    assert reads + 1 == server.commands()["hgetall"]


def test_a_deletion_is_noticed_although_it_keeps_the_revision(server, worker):
    server.ask("HDEL", worker.key, "pause/a")
    assert set() == worker.poll()


def test_a_replacement_is_noticed_although_it_keeps_the_length(server, worker):
    server.ask("HDEL", worker.key, "pause/a")
    server.ask("HSET", worker.key, "pause/b", "2 1", "revision", "2")
    assert {"b"} == worker.poll()


@pytest.mark.parametrize("is_first_to_write", [True, False])
def test_pauses_and_limits_outlast_a_loss_of_data(server, worker, is_first_to_write):
    worker.store.limit("c", {"rps": 5})
    worker.poll()
    server.ask("DEL", worker.key)
    newcomer = Worker(server, worker.names)
    with closing(newcomer.client):
        if not is_first_to_write:
            newcomer.store.pause("b", True)
            newcomer.poll()
        assert "a" in worker.poll()
        assert worker.poll() == newcomer.poll()
    assert {"c": {"rps": 5}} == newcomer.store.limits.current == worker.store.limits.current


def test_a_worker_that_notices_a_loss_late_does_not_undo_a_resume(server, worker):
    late = Worker(server, worker.names)
    with closing(late.client):
        late.poll()
        server.ask("DEL", worker.key)
        worker.poll()
        worker.store.pause("a", False)
        assert set() == worker.poll() == late.poll() == worker.poll()
