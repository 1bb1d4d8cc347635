"""The two stages of the tests that run for each change: ``--stage quick`` and ``--stage system``.

A test belongs to the second stage if it is marked ``slow``: it starts a Python, simulates a service, or needs more than
about a quarter of a second of CPU time, or a package that the extra ``test`` lacks. All tests in ``SLOW_FOLDERS`` are
slow. The first stage imports neither these nor a file whose ``pytestmark`` has ``slow``. But it does run the
``SAMPLES``, so that it sees the main job on real servers and finds each fault of ``faults.py``.
"""

import os
import subprocess
import sys
import time
from collections.abc import Generator, Iterator
from functools import wraps
from pathlib import Path
from typing import Any

import pytest
from hypothesis import strategies as st

from testsupport.helpers import has_file_mark

HERE = Path(__file__).parent

# Folders below ``tests/``. A file elsewhere has its own mark.
SLOW_FOLDERS = (
    "benchmarks/",
    "docs/",
    "gateway/",
    "inbound/attack/",
    "inbound/parity/",
    "integrations/combinations/",
    "integrations/fair_worker/",
    "integrations/waits/",
    "packaging/",
    "released/",
    "scheduling/auto_limit/",
    "scheduling/shedding/",
    "job_server/",
)

# ``make lint`` runs this file.
LINT = "docs/test_types.py"

# For each file, the beginnings of the names of some tests.
SAMPLES = {
    "docs/test_links.py": ("test_",),
    "inbound/quotas/test_right_counts.py": ("test_a_refund_counts_once_for_all_workers",),
    "inbound/servers/test_stops.py": ("test_the_usage_equals_the_responses[uvicorn-file-TERM]",),
    "integrations/app_pools/test_random_apps.py": (
        "test_a_random_app_is_not_harmed[quick-188]",
        "test_second_sessions",
    ),
    "integrations/fair_worker/test_like_own_workers.py": ("test_a_thread_that_a_view_starts",),
    "integrations/fair_worker/test_turns.py": (
        "test_a_quiet_customer_overtakes_a_flood[workers-",
        "test_control_gunicorns_own_worker",
    ),
    "integrations/test_served_sites.py": ("test_requests_above_max_concurrent_wait",),
    "monitor/test_situations.py": ("test_the_status_is_correct", "test_a_long_incident"),
    "outbound/jobs/backends/test_short_runs.py": ("test_an_announced_rate_holds",),
    "outbound/client_mode/test_many_waiters.py": ("test_the_work_does_not_grow_with_the_waiters[one key]",),
    "outbound/client_mode/test_distant_redis.py": ("test_no_limit_is_broken_when_a_near_redis_becomes_slow[{'rps':",),
    "replay/test_command.py": ("test_an_inconclusive_log",),
    "scheduling/auto_limit/test_random_scenarios.py": ("test_small_scenarios_meet_their_targets[flood]",),
    "scheduling/fairness/test_shares.py": ("test_weights_of_four_to_one",),
    "scheduling/floods/test_without_statements.py": ("test_slow_requests_to_a_quick_url", "test_a_flood_of_a_route"),
    "scheduling/test_hidden_places.py": ("test_a_flood_of_a_backend", "test_streams_are_judged"),
    "sharing/cluster/test_large_cluster.py": ("test_the_total_holds", "test_all_processes_together"),
    "sharing/test_redis_setups.py": ("test_log_status_and_doctor_report_a_missing_channel",),
}

# This is far above what a quick test needs, because the first one to import a large SDK pays for that.
_MAX_CPU_S = 5.0
_started_pythons: list[str] = []


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stage", choices=["quick", "system"], help="the tests of `make test`, or of `make test-system`")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("stage") == "quick":
        _watch_for_pythons()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.getoption("stage") != "quick" or not collection_path.match("test_*.py"):
        return None
    name = _name_of(collection_path)
    is_slow = name.startswith(SLOW_FOLDERS) or has_file_mark(collection_path, "slow")
    return True if is_slow and name not in SAMPLES else None


@pytest.hookimpl(tryfirst=True)  # so that ``-m`` sees the marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if _name_of(item.path).startswith(SLOW_FOLDERS):
            item.add_marker("slow")

    if stage := config.getoption("stage"):
        config.hook.pytest_deselected(items=[item for item in items if _stage_of(item) != stage])
        items[:] = [item for item in items if _stage_of(item) == stage]


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session: pytest.Session) -> Generator[None, object, object]:
    """Build hypothesis's tables of characters while the workers collect, so that they find them on disk.

    In a fresh clone this takes seconds, which are not the time of any test.
    """
    if not session.config.getoption("collectonly"):
        st.text().validate()
    return (yield)


@pytest.fixture(autouse=True)
def _stays_quick(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a test of the first stage that belongs to the second."""
    began_s = time.thread_time()
    yield
    # The list also has those that a fixture of the test's module has started.
    started = _started_pythons.copy()
    _started_pythons.clear()
    if request.config.getoption("stage") == "quick" and not _is_sample(request.node):
        assert not started, "this test starts a Python: mark it `slow`"
        assert time.thread_time() - began_s < _MAX_CPU_S, "this test computes for long: mark it `slow`"


def _watch_for_pythons() -> None:
    """Note each Python that a test starts. An audit hook would do too, but it runs even for each call of ``id``."""
    start = subprocess.Popen.__init__

    @wraps(start)
    def note_and_start(self: subprocess.Popen, args: Any, *more: Any, **options: Any) -> None:
        program, *arguments = [args] if isinstance(args, str | bytes | os.PathLike) else args
        # Without its site packages, as for the supervisor of a Redis, Python starts at once.
        if Path(os.fsdecode(program)).parent == Path(sys.executable).parent and "-S" not in arguments:
            _started_pythons.append(str(args))
        start(self, args, *more, **options)

    subprocess.Popen.__init__ = note_and_start


def _stage_of(item: pytest.Item) -> str | None:
    if item.get_closest_marker("extended") or item.get_closest_marker("timed") or _name_of(item.path) == LINT:
        return None
    return "system" if item.get_closest_marker("slow") and not _is_sample(item) else "quick"


def _is_sample(item: pytest.Item) -> bool:
    return item.name.startswith(SAMPLES.get(_name_of(item.path), ()))


def _name_of(path: Path) -> str:
    return path.as_posix().removeprefix(f"{HERE.as_posix()}/")
