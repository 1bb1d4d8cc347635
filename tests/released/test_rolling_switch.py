"""The off switch of an app with Redis passes between versions, and stays in the app."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from ezthrottle_provider import Provider
from testsupport.helpers import until

from .programs import TIMEOUT_S, TODAY, Program, Programs

SECRET = "s" * 32
WORKER = """
import sys, time
from ezthrottle_provider import Provider

provider = Provider(redis_url=sys.argv[1], secret="s" * 32)
runtime = provider.runtime
runtime.lifecycle.start_blocking()
while True:
    runtime.gate.ticks.tick()
    print("off" if runtime.current.is_off else "on")
    time.sleep(0.02)
"""


class App:
    """An app with a directory and a database of its own."""

    def __init__(self, programs: Programs, folder: Path, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
        self._programs = programs
        self._folder = folder
        self._url = url
        self._monkeypatch = monkeypatch

    def start_worker(self, source: Path) -> Program:
        worker = self._programs.start(source, "-c", WORKER, self._url)
        until(lambda: worker.finds("(?m)^o"))
        return worker

    def run(self, source: Path, word: str) -> None:
        self._programs.command(source, word, "--redis-url", self._url).process.wait(TIMEOUT_S)

    def starts_off(self) -> bool:
        """Return whether a worker of today's version that starts now is switched off by the files."""
        self._monkeypatch.chdir(self._folder)
        with closing(Provider(redis_url=self._url, secret=SECRET)) as provider:
            provider.runtime.controls.files.poll(provider.runtime.gate.clock())
            return provider.runtime.current.is_off


@pytest.fixture
def apps(tmp_path: Path, state_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], list[App]]]:
    """Makes staging and production, which differ only in the ``db`` of a URL."""

    def make(url: str) -> list[App]:
        made = []
        for db in (1, 2):
            folder = tmp_path / f"app{db}"
            folder.mkdir()
            (folder / "pyproject.toml").touch()
            made.append(App(stack.enter_context(Programs(folder)), folder, f"{url}?db={db}", monkeypatch))
        return made

    with ExitStack() as stack:
        yield make


def await_state(worker: Program, state: str) -> None:
    until(lambda: worker.output.endswith(f"\n{state}\n"))


def test_the_switch_passes_both_ways_while_redis_is_down(apps, released: Path, free_port: int) -> None:
    app, _ = apps(f"redis://127.0.0.1:{free_port}")
    app.run(released, "off")
    workers = [app.start_worker(source) for source in (TODAY, released)]
    for worker in workers:
        await_state(worker, "off")

    for source, word in [(TODAY, "on"), (TODAY, "off"), (released, "on"), (released, "off")]:
        app.run(source, word)
        for worker in workers:
            await_state(worker, word)


def test_off_in_staging_does_not_reach_production_of_the_old_version(apps, released: Path, free_port: int) -> None:
    staging, production = apps(f"redis://127.0.0.1:{free_port}")
    worker = production.start_worker(released)
    staging.run(TODAY, "off")
    worker.close()

    assert staging.starts_off()
    assert "off" not in production.start_worker(released).output.splitlines()


def test_off_in_staging_of_the_old_version_does_not_reach_production(apps, released: Path, free_port: int) -> None:
    staging, production = apps(f"redis://127.0.0.1:{free_port}")
    worker = staging.start_worker(released)
    staging.run(released, "off")
    await_state(worker, "off")

    assert not production.starts_off()
    worker.close()
    assert not production.starts_off()
    assert staging.starts_off()
