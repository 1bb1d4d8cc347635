"""Apps on one machine have their own metrics, the workers of one app have the same, and neither needs a disk."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from ezthrottle_provider.internal.private_files import remove_abandoned, state_folder
from ezthrottle_provider.sharing.app_identity import are_different_apps, sketch_of
from testsupport.helpers import until
from testsupport.servers import Listening
from testsupport.small_apps import GUNICORN, WAITRESS, serving, write_app

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("state_dir")]


def get(server: Listening, path: str = "/") -> str:
    return httpx.get(server.url + path, timeout=60).raise_for_status().text


def served(server: Listening) -> float:
    counts = re.findall(r'inbound_requests_total\{.*"served".*\} (\S+)', get(server, "/metrics"))
    return sum(map(float, counts))


@pytest.mark.parametrize(
    ("folder", "target", "expected"),
    [("one", "main:app", 2), ("two", "main:app", 1), ("one", "blog:app", 1), ("one", "main:other", 1)],
)
def test_only_servers_of_one_app_are_summed(tmp_path: Path, folder: str, target: str, expected: int) -> None:
    for file in ("one/main.py", "one/blog.py", "two/main.py"):
        write_app(tmp_path / file, "view")

    with (
        serving(tmp_path / "one", f"{WAITRESS} main:app") as first,
        serving(tmp_path / folder, f"{GUNICORN} {target}") as second,
    ):
        get(first)
        until(lambda: served(first) == 1)
        get(second)
        assert expected == served(second)


def test_counts_outlast_a_reload_into_another_release(tmp_path: Path) -> None:
    write_app(tmp_path / "1/main.py", "old_view")
    write_app(tmp_path / "2/main.py", "new_view")
    current = tmp_path / "current"
    current.symlink_to("1")

    with serving(tmp_path, f"{GUNICORN} --chdir {current} main:app") as server:
        old_worker = int(get(server))
        assert 1 == served(server)

        current.unlink()
        current.symlink_to("2")
        server.process.send_signal(signal.SIGHUP)
        until(lambda: old_worker not in [child.pid for child in server.process.children()])
        get(server)
        assert 2 == served(server)


@pytest.mark.parametrize("workers", [1, 2])
def test_without_a_writable_folder_each_worker_reports_itself(tmp_path: Path, state_dir: Path, workers: int) -> None:
    state_dir.rmdir()
    state_dir.touch()
    write_app(tmp_path / "main.py", "view")

    with serving(tmp_path, f"{GUNICORN} --workers {workers} main:app") as server:
        until(lambda: get(server) and served(server))
        assert (workers > 1) == ('worker="' in get(server, "/metrics"))
    [log] = tmp_path.glob("*.log")
    assert (workers > 1) == ("W050" in log.read_text())


def test_a_read_only_container_keeps_its_state_in_shared_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TMPDIR")
    monkeypatch.setattr(os, "access", lambda path, mode: path == "/dev/shm")
    assert Path("/dev/shm") == state_folder("")


def test_only_abandoned_files_of_the_same_kind_are_removed(state_dir: Path) -> None:
    for name in ("ezthrottle-old.metrics", "ezthrottle-old.token", "other.metrics"):
        (state_dir / name).touch()
        os.utime(state_dir / name, (0, 0))
    (state_dir / "ezthrottle-live.metrics").touch()

    remove_abandoned(like=state_dir / "ezthrottle-new.metrics")
    left = {path.name for path in state_dir.iterdir()}
    assert {"ezthrottle-live.metrics", "ezthrottle-old.token", "other.metrics"} == left


def test_the_sketch_is_the_same_however_the_app_is_loaded(tmp_path: Path) -> None:
    source = "from ezthrottle_provider.sharing.app_identity import code_sketch\ndef view(): ...\nprint(code_sketch())"
    (tmp_path / "main.py").write_text(source)
    like_uwsgi = (
        "import sys, importlib.util as util; spec = util.spec_from_file_location('uwsgi_file__srv_1_main', 'main.py');"
        "module = sys.modules[spec.name] = util.module_from_spec(spec); spec.loader.exec_module(module)"
    )
    ways = (["main.py"], ["-c", "import main"], ["-c", like_uwsgi])
    [sketch] = {subprocess.check_output([sys.executable, *way], cwd=tmp_path) for way in ways}
    assert sketch.strip()


@pytest.mark.parametrize("size", [10, 100, 1_000])
@pytest.mark.parametrize(("renamed", "are_different"), [(0.0, False), (0.1, False), (0.9, True), (1.0, True)])
def test_apps_differ_if_most_of_their_names_do(size: int, renamed: float, are_different: bool) -> None:
    for app in range(20):
        one = {f"{app}.{number}" for number in range(size)}
        other = {f"{app}.{number + round(size * renamed)}" for number in range(size)}
        assert are_different == are_different_apps(sketch_of(one), sketch_of(other))


@pytest.mark.parametrize("loaded", [0, 3, 100])
def test_a_worker_that_has_imported_less_is_the_same_app(loaded: int) -> None:
    names = [str(number) for number in range(1_000)]
    assert not are_different_apps(sketch_of(set(names[:loaded])), sketch_of(set(names)))
