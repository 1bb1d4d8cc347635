"""A worker without jobs sends Redis almost nothing, and still misses nothing.

Most tests put off the renewals, so that only the mechanism under test can wake a worker. A control breaks it.
"""

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import redis

from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.jobs.stores.redis import heartbeat, sender, subscriber
from tests.outbound.jobs.engine.redis_helpers import AUTH_HEADERS, shard_of, until_resting
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, respond_when
from testsupport.outbound.fixtures import Clients
from testsupport.outbound.workers import Workers
from testsupport.redis_servers import OwnServer, Proxy, RedisServer

pytestmark = pytest.mark.slow

EditScript = Callable[[str, str], None]
EACH_SERVER = pytest.mark.parametrize("kind", ["own_server", pytest.param("store_cluster", marks=pytest.mark.extended)])
WITH_CONTROL = pytest.mark.parametrize("works", [True, pytest.param(False, id="control", marks=pytest.mark.extended)])


@pytest.fixture
def store_config(own_server: OwnServer) -> dict[str, Any]:
    return {"store": own_server.url, "namespace": own_server.fresh_namespace(), "plaintext": True}


@pytest.fixture
def edit_script(monkeypatch: pytest.MonkeyPatch) -> EditScript:
    """A function that replaces a text in the batch script of this process."""

    def edit(old: str, new: str) -> None:
        assert old in sender.BATCH.source
        monkeypatch.setattr(sender, "BATCH", replace(sender.BATCH, source=sender.BATCH.source.replace(old, new)))

    return edit


@pytest.fixture
def no_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat, "RENEWAL_S", 3_600.0)


def happens(holds: Callable[[], object], *, expected: bool) -> bool:
    """Return whether something comes true. The wait is long enough for a busy machine only if it is expected."""
    deadline = time.monotonic() + (30.0 if expected else 3.0)
    until(lambda: holds() or time.monotonic() > deadline)
    return bool(holds())


def commands_during(server: RedisServer, action: Callable[[], object]) -> Counter[str]:
    before = Counter(server.commands())
    action()
    sent = Counter(server.commands()) - before
    del sent["info"]
    return sent


def sever(client: EZThrottle) -> None:
    """Make a worker seem killed: it sends nothing more, and is unsubscribed."""
    shard = shard_of(client)
    shard.batcher.post = lambda *_, **__: None  # type: ignore[method-assign]
    shard.batcher.check_at = lambda *_: None  # type: ignore[method-assign]
    shard.batcher.stop_worker()
    shard.batcher._check_at = float("inf")
    shard.subscription.close()


@pytest.mark.usefixtures("no_renewals")
def test_a_resting_worker_needs_under_two_commands_a_second(clients: Clients, own_server: OwnServer) -> None:
    client = clients()
    client.submit_job(url="http://127.0.0.1/tomorrow", retry_at=int(time.time() + 86_400) * 1000)
    until_resting(client)
    shard = shard_of(client)
    engine = client._backend.engine

    def housekeep() -> None:
        client._backend.store.purge()
        engine._secrets.refresh()
        engine.receivers.refresh()
        engine._review_pauses()

    def send_batch() -> None:
        shard.batcher.execute("forget", 0, 1, urgent=False).result()

    # The least of three leaves out what the worker has sent by itself meanwhile.
    renewal, housekeeping, batch = (
        min(commands_during(own_server, action).total() for _ in range(3))
        for action in (shard.batcher.sender.renew, housekeep, send_batch)
    )
    assert 2 == renewal
    assert renewal / 3 + housekeeping / 10 + 1 / subscriber._QUIET_S + batch / heartbeat.MAX_REST_S < 2
    assert batch / heartbeat.HEARTBEAT_S > 2, "control: a worker that is awake"


@pytest.mark.usefixtures("no_renewals")
def test_a_renewal_finds_a_worker_that_has_expired(clients: Clients, own_server: OwnServer) -> None:
    client = clients()
    until_resting(client)
    shard = shard_of(client)
    batch_sender = shard.batcher.sender

    def renew_beside(left_s: float) -> heartbeat.Renewal:
        shard.batcher.execute("forget", 0, 1, urgent=False).result()  # starts a new rest, however slow the test is
        expires_ms = batch_sender.clock.to_store_ms(time.monotonic() + left_s)
        with redis.Redis.from_url(own_server.url) as server:
            [alive] = server.keys("*alive*")
            server.zadd(alive, {"other": expires_ms})
        return batch_sender.renew()

    assert heartbeat.Renewal.ALL_ALIVE == renew_beside(5.0)
    assert heartbeat.Renewal.NEEDS_BATCH == renew_beside(-0.1)


@pytest.mark.timed
@WITH_CONTROL
def test_idle_workers_send_under_two_commands_a_second(
    clients: Clients, own_server: OwnServer, edit_script: EditScript, works: bool
) -> None:
    if not works:
        edit_script("local rests = ", "local rests = false and ")
    workers = [clients() for _ in range(3)]
    happens(lambda: all(shard_of(worker).batcher.is_resting for worker in workers), expected=works)
    time.sleep(1.5)
    sent = commands_during(own_server, lambda: time.sleep(10.0))
    assert works == (sent.total() / 10.0 / len(workers) <= 2), sent


@pytest.mark.timed
def test_workers_rest_while_another_one_runs_a_job(clients: Clients, destination: API) -> None:
    destination.always = respond_when(lambda: False)
    clients(grace=0).submit_job(url=destination.url)
    until(lambda: destination.calls)
    senders = [shard_of(clients()).batcher.sender for _ in range(4)]
    time.sleep(2.0)
    before = [one._batch_number for one in senders]
    time.sleep(4.0)
    assert before == [one._batch_number for one in senders]


@pytest.mark.timed
@EACH_SERVER
def test_a_resting_worker_sends_a_job_on_its_first_assignment(
    clients: Clients,
    destination: API,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
) -> None:
    url = request.getfixturevalue(kind).url
    app = clients(store=url, idle=True)
    worker = clients(store=url)
    until_resting(worker)
    # This is longer than a lease after a batch, and than the registration without a renewal.
    time.sleep(5.0)
    assert shard_of(worker).has_lease(time.monotonic())
    assert not shard_of(worker).has_lease(time.monotonic() - 2.0), "control: an older job may have been requeued"

    dispatcher = worker._backend.engine._dispatcher
    assignments = []
    accept = dispatcher._accept
    monkeypatch.setattr(dispatcher, "_accept", lambda *args, **kw: (assignments.append(args), accept(*args, **kw)))
    assert 200 == app.queue_and_wait(destination.url, timeout=5).status_code
    assert 1 == len(assignments)


@pytest.mark.usefixtures("no_renewals")
def test_a_resting_worker_runs_new_and_scheduled_jobs_and_counts_them(clients: Clients, destination: API) -> None:
    worker = clients()
    app = clients(idle=True)
    until_resting(worker)
    assert 200 == app.queue_and_wait(destination.url, timeout=30).status_code

    until_resting(worker)
    job = app.submit_job(url=destination.url, retry_at=int(time.time() * 1000) + 1_000)
    assert 200 == app.wait(job["job_id"], timeout=30).status_code

    app.submit_job(url=destination.url, retry_at=2**42)
    until_resting(worker)
    # The timer is already set, so no message tells the worker of this job.
    app.submit_job(url=destination.url, retry_at=2**42)
    assert (2, 1) == (worker.waiting, worker._backend.store.last_pending_count)


@pytest.mark.usefixtures("no_renewals")
@WITH_CONTROL
def test_a_resting_worker_takes_over_the_job_of_a_dead_one(
    clients: Clients, destination: API, edit_script: EditScript, works: bool
) -> None:
    if not works:
        edit_script("  notify_watchers(resting)\n", "\n")
    destination.responses.append(respond_when(lambda: False))
    first = clients(region="fra", grace=0)
    until_resting(first, clients())
    first.submit_job(url=destination.url, headers=AUTH_HEADERS, regions=["fra"])
    until(lambda: destination.calls)
    sever(first)
    assert works == happens(lambda: len(destination.calls) == 2, expected=works)


@pytest.mark.timed
@EACH_SERVER
def test_the_job_of_a_killed_process_runs_again_within_three_seconds(
    clients: Clients, destination: API, store_config: dict[str, Any], request: pytest.FixtureRequest, kind: str
) -> None:
    url = request.getfixturevalue(kind).url
    destination.responses.append(respond_when(lambda: False))
    app = clients(store=url, idle=True)
    with Workers(1, **{**store_config, "store": url}, region="fra") as doomed:
        # These are more than the workers that one check pings.
        until_resting(*[clients(store=url) for _ in range(7)])
        time.sleep(2.0)
        app.submit_job(url=destination.url, headers=AUTH_HEADERS, regions=["fra"])
        until(lambda: destination.calls)
        doomed.kill(0)
        until(lambda: len(destination.calls) == 2, within_s=3.0)


@pytest.mark.extended
@WITH_CONTROL
def test_a_renewal_finds_a_dead_worker_that_nobody_watches(
    clients: Clients, destination: API, edit_script: EditScript, request: pytest.FixtureRequest, works: bool
) -> None:
    edit_script("  notify_watchers(resting)\n", "\n")
    if not works:
        request.getfixturevalue("no_renewals")
    destination.responses.append(respond_when(lambda: False))
    first = clients(region="fra", grace=0)
    until_resting(first, clients())
    first.submit_job(url=destination.url, headers=AUTH_HEADERS, regions=["fra"])
    until(lambda: destination.calls)
    sever(first)
    time.sleep(6.0)
    assert works == happens(lambda: len(destination.calls) == 2, expected=works)


@pytest.mark.extended
@pytest.mark.usefixtures("no_renewals")
@WITH_CONTROL
def test_a_scheduled_job_runs_although_the_owner_of_the_timer_has_died(
    clients: Clients, destination: API, edit_script: EditScript, works: bool
) -> None:
    if not works:
        edit_script("rests and at + BACKUP_TIMER_US or 0", "0")
    first = clients()
    second = clients()
    until_resting(first, second)
    first.submit_job(url=destination.url, retry_at=int(time.time() * 1000) + 2_500)
    until_resting(first, second)
    sever(first)
    assert works == happens(lambda: destination.calls, expected=works)


@pytest.mark.usefixtures("no_renewals")
@WITH_CONTROL
def test_a_worker_that_leaves_hands_over_the_timer(
    clients: Clients, destination: API, edit_script: EditScript, works: bool
) -> None:
    edit_script("rests and at + BACKUP_TIMER_US or 0", "0")
    if not works:
        edit_script("if owns_timer then", "if false then")
    first = clients()
    until_resting(first, clients())
    # Without watchers, only the handover tells the other worker of the job.
    edit_script("  notify_watchers(resting)\n", "\n")
    first.submit_job(url=destination.url, retry_at=int(time.time() * 1000) + 1_000)
    first.close()
    assert works == happens(lambda: destination.calls, expected=works)


@pytest.mark.usefixtures("no_renewals")
@WITH_CONTROL
def test_the_first_job_after_a_flush_wakes_the_resting_workers(
    clients: Clients, destination: API, own_server: OwnServer, edit_script: EditScript, works: bool
) -> None:
    if not works:
        edit_script("if not newest then wake_subscribers() end", "")
    app = clients(idle=True)
    until_resting(clients())
    own_server.flush()
    app.submit_job(url=destination.url)
    assert works == happens(lambda: destination.calls, expected=works)


def test_without_the_command_pubsub_a_renewal_notices_a_flush(clients: Clients, own_server: OwnServer) -> None:
    own_server.ask("ACL", "SETUSER", "app", "on", ">word", "~*", "&*", "+@all", "-pubsub")
    worker = clients(store=own_server.url.replace("//", "//app:word@"))
    until_resting(worker)
    own_server.flush()
    until(lambda: list(shard_of(worker).reader.workers()), within_s=30.0)


@pytest.mark.usefixtures("no_renewals")
def test_a_resting_worker_registers_again_after_a_restart(
    clients: Clients, destination: API, own_server: OwnServer
) -> None:
    worker = clients()
    until_resting(worker)
    own_server.restart()
    until(lambda: list(shard_of(worker).reader.workers()), within_s=30.0)
    assert 200 == clients(idle=True).queue_and_wait(destination.url, timeout=30).status_code


class ForgetfulProxy(Proxy):
    """A proxy that can forget its connections without closing them, as a NAT gateway does."""

    forgotten: frozenset[object] = frozenset()

    def forget(self) -> None:
        self._apply(lambda: setattr(self, "forgotten", frozenset(self._connections)))

    def _drops(self, connection: Any) -> bool:
        return connection in self.forgotten


@WITH_CONTROL
def test_a_subscription_that_dies_silently_is_replaced(
    clients: Clients, destination: API, own_server: OwnServer, monkeypatch: pytest.MonkeyPatch, works: bool
) -> None:
    monkeypatch.setattr(subscriber, "_QUIET_S", 0.1 if works else 3_600.0)
    app = clients(idle=True)
    with ForgetfulProxy(*own_server.address) as proxy:
        worker = clients(store=own_server.url.replace(str(own_server.address[1]), str(proxy.address[1])))
        until_resting(worker)
        proxy.forget()
        app.submit_job(url=destination.url)
        assert works == happens(lambda: destination.calls, expected=works)
        worker.close()


@EACH_SERVER
def test_a_quiet_subscription_that_works_is_kept(
    clients: Clients,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    kind: str,
) -> None:
    monkeypatch.setattr(subscriber, "_QUIET_S", 0.05)
    monkeypatch.setattr(subscriber, "_REPLY_TIMEOUT_S", 30.0)
    until_resting(clients(store=request.getfixturevalue(kind).url))
    assert "lost the subscription" not in caplog.text
