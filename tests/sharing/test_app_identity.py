"""Apps on one machine have their own metrics, the workers of one app have the same, and neither needs a disk."""

import os
import re
import signal
from pathlib import Path

import httpx
import pytest

from ezthrottle_provider.internal.private_files import remove_abandoned, state_folder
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
    assert (workers > 1) == ("W052" in log.read_text())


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
