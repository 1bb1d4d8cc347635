"""An idle worker without Redis reads no files, and each change that concerns the worker wakes it."""

import os
import sys
import threading
from contextlib import ExitStack, closing

import pytest

from ezthrottle_provider import Provider
from ezthrottle_provider.dashboard.runtime_source import source_of
from ezthrottle_provider.dashboard.workers_source import WorkersSource
from ezthrottle_provider.inbound.controls import worker_thread
from ezthrottle_provider.inbound.controls.worker_thread import NextStep, WorkerThread
from ezthrottle_provider.sharing import customer_lookup
from ezthrottle_provider.sharing.local_app import LocalApp
from ezthrottle_provider.sharing.wakeups import Wakeup, wake_workers

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="workers poll on other systems")


@pytest.fixture(autouse=True)
def _without_gevent(monkeypatch):
    """Another test may have imported it."""
    monkeypatch.delitem(sys.modules, "gevent.monkey", raising=False)


@pytest.fixture
def listen(tmp_path):
    with ExitStack() as stack:
        yield lambda: stack.enter_context(closing(Wakeup(tmp_path)))


def test_a_wakeup_reaches_all_who_listen_and_nobody_who_comes_later(listen, tmp_path):
    wake_workers(tmp_path)
    wakeups = [listen(), listen()]
    assert [False, False] == [one.wait(0) for one in wakeups]

    wake_workers(tmp_path)
    wakeups.append(listen())
    assert [True, True, False] == [one.wait(0) for one in wakeups]


def open_dashboard(provider):
    WorkersSource(
        source_of(provider.runtime), state_dir=provider.config.state_dir, app="shop", workers=lambda: 1
    ).view()


CHANGES = {
    "pause": lambda provider: provider.pause("acme"),
    "limit": lambda provider: provider.runtime.controls.overrides.limit("acme", {"rps": 1}),
    "off": lambda provider: provider.runtime.controls.switch.set(is_off=True),
    "lookup": lambda provider: customer_lookup.ask_workers(LocalApp(provider.config).own(), "id:acme"),
    "dashboard": open_dashboard,
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_wakes_the_workers(change, listen, tmp_path, monkeypatch):
    monkeypatch.setattr(customer_lookup, "_ANSWERS_TIMEOUT_S", 0.0)
    wakeup = listen()
    with closing(Provider(state_dir=str(tmp_path))) as provider:
        assert not wakeup.wait(0)
        CHANGES[change](provider)
        assert wakeup.wait(0)


def test_a_worker_polls_if_its_folder_is_missing_or_a_file_has_the_pipes_name(listen, tmp_path):
    assert Wakeup(tmp_path / "missing").wait(0)
    (tmp_path / f"ezthrottle-wakeup-{os.geteuid()}.pipe").touch()
    assert listen().wait(0)


def test_a_worker_polls_under_gevent(listen, monkeypatch):
    monkeypatch.setitem(sys.modules, "gevent.monkey", None)
    assert listen().wait(0)


def test_root_wakes_other_users_and_does_not_listen_to_their_pipe(listen, tmp_path):
    if os.geteuid() != 0:
        pytest.skip("only root can give a file away")
    wakeup = listen()
    [pipe] = tmp_path.glob("*.pipe")
    os.chown(pipe, 12345, -1)
    assert listen().wait(0)

    pipe.rename(tmp_path / "ezthrottle-wakeup-12345.pipe")
    assert not wakeup.wait(0)
    wake_workers(tmp_path)
    assert wakeup.wait(0)


class Steps:
    def __init__(self, *results):
        self._results = iter(results)
        self.taken = threading.Semaphore(0)

    def take(self):
        self.taken.release()
        return next(self._results)


def test_the_thread_goes_on_while_it_has_work_and_then_sleeps_until_it_is_woken(tmp_path, monkeypatch):
    monkeypatch.setattr(worker_thread, "_INTERVAL_S", 0.0)
    monkeypatch.setattr(worker_thread, "_MAX_SLEEP_S", 600.0)
    steps = Steps(NextStep.SOON, NextStep.WHEN_WOKEN, NextStep.NEVER)
    WorkerThread(steps.take, tmp_path).start()
    assert [True, True, False] == [steps.taken.acquire(timeout=timeout_s) for timeout_s in (30, 30, 0.05)]

    wake_workers(tmp_path)
    assert steps.taken.acquire(timeout=30)
