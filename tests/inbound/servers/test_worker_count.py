"""The sources of the worker count that need no real server, and the warning if it is unknown."""

import importlib
import sys
from types import SimpleNamespace
from typing import Any

import pytest

from ezthrottle_provider.inbound.servers.host import Hosting
from ezthrottle_provider.inbound.servers.worker_count import count_processes, detect_process_count
from ezthrottle_provider.instrumentation import Hinted
from testsupport.helpers import in_own_process, lines_run_by

pytestmark = pytest.mark.unit

SPAWNED = ["python", "-c", "from multiprocessing.spawn import spawn_main", "--multiprocessing-fork"]


@pytest.fixture(autouse=True)
def fill_cache() -> None:
    """Cache the true count. The threads of earlier tests' apps still ask for it, and must not cache a faked one."""
    count_processes()


@pytest.mark.parametrize(
    ("name", "module", "number"),
    [
        ("uwsgi", {"numproc": 3}, 3),
        ("mod_wsgi", {"process_group": "example", "maximum_processes": 3}, 3),
        ("mod_wsgi", {"process_group": "", "maximum_processes": 400}, 1),  # Apache's own, which hardly ever all run
        ("mod_wsgi", {}, 1),  # the package that installs it, outside Apache
    ],
)
def test_uwsgi_and_mod_wsgi_worker_counts_are_detected(
    name: str, module: dict[str, Any], number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, name, SimpleNamespace(**module))
    assert number == detect_process_count()


@pytest.mark.parametrize(
    ("value", "number"), [("3", 3), ("02", 2), ("0", 1), ("", None), ("-2", None), ("four", None), ("9" * 5000, None)]
)
def test_valid_web_concurrency_is_used_only_in_a_child_process(
    value: str, number: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WEB_CONCURRENCY", value)
    assert 1 == detect_process_count()
    monkeypatch.setattr(sys, "orig_argv", SPAWNED)
    assert number == detect_process_count()


@pytest.mark.slow  # `make test` does not install Granian
def test_workers_argument_is_read_only_for_granian(monkeypatch: pytest.MonkeyPatch) -> None:
    importlib.import_module("granian.server")
    monkeypatch.setattr(sys, "orig_argv", SPAWNED)
    for program, number in {
        "/srv/report.py": None,
        "/srv/granian/report.py": None,
        "/lib/granian/__main__.py": 5,
        "/bin/granian": 5,
    }.items():
        monkeypatch.setattr(sys, "argv", [program, "site:app", "--workers", "5"])
        assert (program, number) == (program, detect_process_count())


@pytest.mark.parametrize(
    ("spawned", "variable", "standalone", "expected"),
    [
        (False, None, True, {}),
        (True, None, True, {"W033": "Set WEB_CONCURRENCY"}),
        (False, "KUBERNETES_SERVICE_HOST", True, {"W071": "on Kubernetes"}),
        (False, "ECS_CONTAINER_METADATA_URI_V4", True, {"W071": "on ECS"}),
        (True, "K_SERVICE", True, {"W033": "Set WEB_CONCURRENCY", "W071": "on Cloud Run"}),
        (True, "KUBERNETES_SERVICE_HOST", False, {}),  # they count each other
    ],
)
def test_unknown_workers_or_containers_warn_once_without_redis(
    spawned: bool, variable: str | None, standalone: bool, expected: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    if spawned:
        monkeypatch.setattr(sys, "orig_argv", SPAWNED)
    if variable is not None:
        monkeypatch.setenv(variable, "set")
    monkeypatch.setattr("ezthrottle_provider.inbound.servers.worker_count.count_processes", detect_process_count)
    hints: list[Hinted] = []
    hosting = Hosting(on_change=lambda: None)
    hosting.count_processes = detect_process_count
    for at in (1.0, 2.0):
        hosting.warn_about_workers(at, hints.append, standalone=standalone)
    assert 1 == hosting.processes
    assert [(1.0, id_) for id_ in expected] == [(hint.at, hint.id) for hint in hints]
    assert all(expected[hint.id] in hint.text for hint in hints)


def count_twice() -> tuple[int, int, int | None]:
    """Return the lines that the first and the second count run, and the count."""
    return lines_run_by(count_processes), lines_run_by(count_processes), count_processes()


@pytest.mark.slow
def test_unknown_worker_count_is_cached() -> None:
    first_lines, second_lines, count = in_own_process(count_twice)
    assert count is None
    assert second_lines < 5 < first_lines
