"""An idle process leaves Redis alone, and still learns at once of whatever concerns it."""

import time
from contextlib import ExitStack, closing

import pytest

from ezthrottle_provider import Provider, WSGIFairQueue
from ezthrottle_provider.sharing import sleep
from ezthrottle_provider.sharing.sleep import Sleep
from testsupport.helpers import until

SECRET = "the secret of the processes of this test"
CHANGES = "ez:{default}:changes"


def test_thread_sleeps_two_seconds_after_an_idle_sync_unless_it_is_woken():
    state = Sleep()
    state.wake()
    state.after_sync(10.0, is_idle=True)
    state.after_sync(11.0, is_idle=True)
    assert (True, False, True) == (state.needs_waking, state.is_asleep(11.9), state.is_asleep(12.0))

    state.wake()
    assert not state.is_asleep(20.0)
    state.after_sync(20.0, is_idle=True)
    state.after_sync(21.0, is_idle=False)
    assert (False, False) == (state.needs_waking, state.is_asleep(30.0))


def test_sleeper_renews_before_it_expires_and_polls_before_a_message_does():
    state = Sleep()
    state.wake()
    state.after_sync(-2.0, is_idle=True)

    assert [0, 45, 90] == [now for now in range(100) if state.take_renewal(now)]
    assert [0, 15, 30, 45] == [now for now in range(50) if state.take_poll(now)]


class Worker:
    """A WSGI worker, which has no ticks while it is idle."""

    def __init__(self, provider):
        self.provider = provider
        self.thread = provider.runtime.redis.thread
        self._queue = WSGIFairQueue(self._app, provider=provider)

    def _app(self, environ, start_response):
        start_response("200 OK", [])
        return []

    def get(self):
        environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/", "HTTP_X_API_KEY": "key", "REMOTE_ADDR": "192.0.2.1"}
        headers = []
        self._queue(environ, lambda status, sent, *error: headers.extend(sent)).close()
        return {name.lower(): value for name, value in headers}

    @property
    def is_asleep(self):
        return self.thread._sleep.is_asleep(time.monotonic()) and self.thread._sleep.due_at() > time.monotonic()


@pytest.fixture
def start(own_server, tmp_path, monkeypatch):
    """Return a function that makes a provider with a folder of its own, so that only Redis connects it to others."""
    monkeypatch.setattr(sleep, "_DOZE_S", 0.1)
    monkeypatch.setattr("ezthrottle_provider.sharing.exchange.fair_share.DEMAND_WINDOW_S", 0.1)
    with ExitStack() as stack:

        def start(name, url=own_server.url):
            options = {"secret": SECRET, "state_dir": str(tmp_path / name), "max_concurrent": 4}
            tiers = {"unverified": {"quota": "1000/day"}}
            return stack.enter_context(closing(Provider(redis_url=f"{url}?socket_timeout=1", tiers=tiers, **options)))

        yield start


@pytest.fixture
def sleeper(start):
    worker = Worker(start("sleeper"))
    worker.get()
    until(lambda: worker.is_asleep)
    return worker


def commands_in(server, seconds):
    def total():
        return sum(calls for name, calls in server.commands().items() if name != "info")

    before = total()
    time.sleep(seconds)
    return total() - before


def usage_in(server):
    return sum(int(server.ask("GET", key)) for key in server.ask("KEYS", "*:quota:*") if not key.endswith(" state"))


@pytest.mark.slow
def test_sleeper_sends_nothing_until_a_request_wakes_it(sleeper, own_server):
    until(lambda: 0 == commands_in(own_server, 1.1))
    syncs = sleeper.thread.state.exchanges

    sleeper.get()
    assert 2 == usage_in(own_server)
    until(lambda: sleeper.thread.state.exchanges > syncs, within_s=10.0)


@pytest.mark.slow
def test_sleeper_states_what_is_left_after_another_process_has_come_and_gone(sleeper, start):
    visitor = Worker(start("visitor"))
    visitor.get()
    visitor.provider.close()
    until(lambda: sleeper.is_asleep)

    assert ";r=997;" in sleeper.get()["ratelimit"]


@pytest.mark.slow
def test_sleeper_is_woken_by_operators_and_readers_and_counts_as_alive(sleeper, start):
    script = start("script")
    script.pause("ip:192.0.2.1")
    until(lambda: sleeper.provider.runtime.current.paused, within_s=10.0)

    until(lambda: sleeper.is_asleep)
    script.off()
    until(lambda: sleeper.provider.runtime.current.is_off, within_s=10.0)

    until(lambda: sleeper.is_asleep)
    other = Worker(start("other"))
    other.get()
    until(lambda: 2 == other.thread.state.processes)
    assert ["sharing"] * 2 == [row.state for row in script.runtime.redis.member.read_overview().processes]


@pytest.mark.slow
def test_sleeper_sends_its_own_changes(sleeper, own_server):
    sleeper.provider.pause("ip:192.0.2.1")
    until(lambda: own_server.ask("HEXISTS", CHANGES, "pause/ip:192.0.2.1"), within_s=10.0)

    until(lambda: sleeper.is_asleep)
    sleeper.provider.credit("ip:192.0.2.1", 1)
    assert own_server.ask("KEYS", "* credit")


@pytest.mark.slow
def test_sleeper_finds_unannounced_changes_and_rejoins_after_a_flush(start, own_server, monkeypatch):
    monkeypatch.setattr(sleep, "_POLL_EVERY_S", 0.2)
    monkeypatch.setattr(sleep, "_RENEW_EVERY_S", 0.3)
    worker = Worker(start("sleeper"))
    worker.get()
    until(lambda: worker.is_asleep)

    # This is what a Redis user does that may not publish.
    own_server.ask("HSET", CHANGES, "pause/id:acme", "1 1", "revision", "1")
    until(lambda: {"id:acme"} == worker.provider.runtime.current.paused)

    own_server.ask("FLUSHALL")
    until(lambda: own_server.ask("HEXISTS", "ez:{default/default}:processes", worker.thread.state.process))


@pytest.mark.slow
def test_status_leaves_out_a_sleeper_that_does_not_wake_up(sleeper, start, monkeypatch):
    monkeypatch.setattr("ezthrottle_provider.sharing.fleet_status._DETAILS_TIMEOUT_S", 0.3)
    with monkeypatch.context() as patch:
        patch.setattr(Sleep, "wake", lambda self: None)
        assert () == start("script").runtime.redis.member.read_overview().processes


@pytest.mark.slow
def test_process_that_may_not_subscribe_never_sleeps(start, own_server):
    own_server.ask("ACL", "SETUSER", "deaf", "on", ">password", "~*", "+@all", "resetchannels")
    worker = Worker(start("deaf", own_server.url.replace("//", "//deaf:password@")))
    worker.get()

    until(lambda: worker.thread.state.is_idle and worker.thread.state.exchanges > 4)
    assert not worker.thread._sleep.needs_waking
