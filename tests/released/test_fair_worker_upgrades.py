"""A running gunicorn survives an upgrade of this package under load: no request fails, whatever is replaced first."""

import os
import re
import shutil
import signal
import threading
from contextlib import contextmanager

import psutil
import pytest

from tests.integrations.fair_worker.servers import Gunicorn, statuses
from testsupport.helpers import ROOT, until
from testsupport.releases import LATEST, source_of

WORKERS = 2
NOTICE = "restart gunicorn to get fair queues again"
EXTENDED = pytest.mark.extended


def copy_of_today(folder):
    for package in ("ezthrottle_provider", "integrations"):
        shutil.copytree(ROOT / package, folder / package)
    return folder


def replace_in(folder, pattern, replacement):
    count = 0
    for file in folder.rglob("*.py"):
        text, found = re.subn(pattern, replacement, file.read_text())
        if found:
            file.write_text(text)
        count += found
    assert count, f"the source has no {pattern}"


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    """Return the source of a version. ``next`` and ``rewritten`` stand for future ones."""
    folder = tmp_path_factory.mktemp("versions")
    today = copy_of_today(folder / "today")

    # A class that is pickled has another name, and the master's modules are the same.
    shutil.copytree(today, folder / "next")
    replace_in(folder / "next", r"\bInboundConfig\b", "InboundConfigV2")

    # Names that the master uses have changed too.
    shutil.copytree(today, folder / "rewritten")
    replace_in(folder / "rewritten", r"\b(ProviderLink|handover_of|on_ticket|HANDOVER|THIS_SERVER)\b", r"\1_V2")
    return lambda name: folder / name if (folder / name).exists() else source_of(name)


class Site:
    """A server, and the link through which it imports the installed version."""

    def __init__(self, folder, source, arguments, threads):
        self._installed = folder / "installed"
        self._places = WORKERS * threads
        self.install(source)
        paths = os.pathsep.join(map(str, [self._installed, self._installed / "integrations", ROOT]))
        env = {"PYTHONPATH": paths, "PYTHONDONTWRITEBYTECODE": ""}
        arguments = ("--workers", WORKERS, "--threads", threads, *arguments)
        self.server = Gunicorn(folder / "app", *arguments, env=env, trust_keys=True, reserve=False, max_wait=60)
        self.responses = []

    def install(self, source):
        draft = self._installed.with_name("draft")
        draft.symlink_to(source)
        draft.replace(self._installed)

    def workers(self):
        return {child.pid for child in psutil.Process(self.server.master.pid).children()}

    def hold_all(self):
        return self.server.hold(self._places)

    @contextmanager
    def under_load(self):
        is_over = threading.Event()

        def client(customer):
            while not is_over.is_set():
                try:
                    self.responses.append(self.server.get("/work?s=0.01", f"customer-{customer % 3}"))
                except OSError as error:
                    self.responses.append(error)

        clients = [threading.Thread(target=client, args=(number,)) for number in range(6)]
        for thread in clients:
            thread.start()
        try:
            yield
        finally:
            is_over.set()
            for thread in clients:
                thread.join()

    def failures(self):
        return [one for one in self.responses if isinstance(one, OSError) or one.status != 200]

    def wait_for_workers_other_than(self, old):
        self.server.master.wait_until(lambda: self.failures() or self.workers().isdisjoint(old))
        served = len(self.responses)
        self.server.master.wait_until(lambda: len(self.responses) > served + 30)

    def upgrade(self, source, how):
        """Install a version while requests run and wait, and return when only new workers serve."""
        held = self.hold_all()
        old = self.workers()
        with self.under_load():
            self.install(source)
            if how == "reload":
                self.server.master.send_signal(signal.SIGHUP)
            self.server.release()
            self.wait_for_workers_other_than(old)
        assert [200] * len(held) == statuses(held)

    def assert_queues(self):
        held = self.hold_all()
        # Up to four may get their turns ahead.
        waiting = [self.server.send(key="acme") for _ in range(8)]
        until(lambda: any(int(count) >= 4 for count in self.server.lines("waiting")))
        self.server.release()
        assert {200} == set(statuses(held + waiting))

    def assert_is_sound(self, *, notices):
        log = self.server.log
        assert [] == self.failures(), log
        assert "Traceback" not in log and "please report it" not in log, log
        assert notices == log.count(NOTICE), log


@pytest.fixture
def start(tmp_path, versions):
    sites = []

    def start(version, *arguments, how="reload", threads=1):
        recycles = ("--max-requests", 60, "--max-requests-jitter", 40) if how == "recycling" else ()
        sites.append(Site(tmp_path, versions(version), (*arguments, *recycles), threads))
        return sites[-1]

    yield start
    for site in sites:
        site.server.stop()


@pytest.mark.parametrize(
    ("before", "after", "how", "threads"),
    [
        (LATEST, "today", "reload", 2),
        (LATEST, "today", "recycling", 1),
        ("today", LATEST, "recycling", 2),
        ("today", "rewritten", "reload", 1),
        pytest.param(LATEST, "today", "reload", 1, marks=EXTENDED),
        pytest.param(LATEST, "today", "recycling", 2, marks=EXTENDED),
        pytest.param("today", LATEST, "reload", 1, marks=EXTENDED),
        pytest.param("today", "rewritten", "recycling", 2, marks=EXTENDED),
    ],
)
def test_versions_that_cannot_queue_together_serve_and_say_so_once(start, versions, before, after, how, threads):
    site = start(before, how=how, threads=threads)
    site.upgrade(versions(after), how)
    site.assert_is_sound(notices=1)


@pytest.mark.parametrize(("how", "threads"), [("reload", 2), ("recycling", 1)])
def test_the_next_version_gets_a_dispatcher_of_its_own_and_queues(start, versions, how, threads):
    site = start("today", how=how, threads=threads)
    until(site.server.dispatchers)
    site.server.get()
    [first] = site.server.dispatchers()

    site.upgrade(versions("next"), how)
    until(lambda: first not in site.server.dispatchers())
    if how == "reload":
        site.assert_queues()
    site.assert_is_sound(notices=0)


@pytest.mark.parametrize(("before", "after"), [(LATEST, "today"), ("today", "rewritten")])
def test_a_preloaded_app_goes_on_with_its_version(start, versions, before, after):
    site = start(before, "--preload")
    site.upgrade(versions(after), "reload")
    site.assert_queues()
    site.assert_is_sound(notices=0)


@pytest.mark.parametrize(("before", "after"), [(LATEST, "today"), ("today", "next")])
def test_a_new_dispatcher_serves_the_old_workers_and_then_the_new_ones(start, versions, before, after):
    site = start(before, threads=2)
    held = site.hold_all()
    site.server.release()
    assert {200} == set(statuses(held))

    site.install(versions(after))
    [first] = site.server.dispatchers()
    first.kill()
    until(lambda: NOTICE in site.server.log)
    assert [200] * 5 == [site.server.get(key="acme").status for _ in range(5)]

    site.upgrade(versions(after), "reload")
    # The new workers queue only if the master's modules have not changed.
    if after == "next":
        site.assert_queues()
    site.assert_is_sound(notices=1)
