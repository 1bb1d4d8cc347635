"""The two stages of the tests that run for each change: ``--stage quick`` and ``--stage system``.

A test belongs to the second stage if it is marked ``slow``: it starts a Python, simulates a service, or needs more than
about a quarter of a second of CPU time, or a package that the extra ``test`` lacks. All tests below ``SYSTEM`` are
slow, and the first stage does not import them. But it does run the ``SAMPLES``, so that it sees the main job on real
servers and finds each fault of ``faults.py``.
"""

from __future__ import annotations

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

HERE = Path(__file__).parent

# Each entry is the beginning of a path below ``tests/``. Some have many short tests that each start a server or an app.
SYSTEM = (
    "benchmarks/",
    "cli/test_doctor.py",
    "cli/test_enforcement.py",
    "cli/test_monitoring.py",
    "cli/test_pause.py",
    "docs/",
    "gateway/",
    "inbound/attack/",
    "inbound/concurrency/test_hidden_disconnects.py",
    "inbound/concurrency/test_loop_turns.py",
    "inbound/identity/test_accounts.py",
    "inbound/identity/test_anonymous_share.py",
    "inbound/identity/test_changing_credentials.py",
    "inbound/parity/",
    "inbound/quotas/test_login_attempts.py",
    "inbound/quotas/test_moving_window.py",
    "inbound/quotas/test_wrong_keys.py",
    "inbound/wiring/test_unmatched_routes.py",
    "integrations/app_pools/test_django_pool.py",
    "integrations/app_pools/test_random_apps.py",
    "integrations/combinations/",
    "integrations/fair_worker/",
    "integrations/test_customer_quotas.py",
    "integrations/test_fastapi_quotas.py",
    "integrations/test_lockouts.py",
    "integrations/test_named_accounts.py",
    "integrations/test_served_sites.py",
    "integrations/test_shedding.py",
    "integrations/test_wide_quotas.py",
    "integrations/waits/",
    "monitor/test_calm_sampling.py",
    "monitor/test_diagnosis.py",
    "monitor/test_situations.py",
    "monitor/test_slow_routes.py",
    "monitor/test_truth.py",
    "outbound/client_mode/test_client_options.py",
    "outbound/http/test_hostile_peers.py",
    "outbound/jobs/backends/test_exits.py",
    "outbound/jobs/backends/test_shared_sqlite.py",
    "outbound/jobs/backends/test_unset_settings.py",
    "outbound/jobs/engine/test_cooldowns.py",
    "outbound/jobs/engine/test_credentials.py",
    "outbound/jobs/engine/test_outages.py",
    "outbound/jobs/engine/test_pipelining.py",
    "outbound/jobs/engine/test_redirects.py",
    "outbound/jobs/engine/test_redis_workers.py",
    "outbound/jobs/engine/test_resting.py",
    "outbound/jobs/engine/test_waits.py",
    "outbound/jobs/stores/test_backups.py",
    "outbound/jobs/stores/test_lists.py",
    "outbound/jobs/stores/test_missing_keys.py",
    "outbound/jobs/stores/test_order_keys.py",
    "outbound/jobs/stores/test_restricted_stores.py",
    "outbound/jobs/stores/test_shards.py",
    "outbound/jobs/test_idempotency.py",
    "outbound/jobs/test_workflows.py",
    "outbound/jobs/webhooks/test_failed_deliveries.py",
    "outbound/jobs/webhooks/test_own_events.py",
    "outbound/rules/ratelimit/test_totals.py",
    "outbound/rules/retry/test_failover.py",
    "outbound/test_bursts.py",
    "outbound/test_redirect_rates.py",
    "outbound/test_slow_apis.py",
    "package/test_import_rules.py",
    "packaging/",
    "page/test_background.py",
    "page/test_behind_a_proxy.py",
    "page/test_cluster.py",
    "page/test_outbound.py",
    "page/test_pool_waits_on_servers.py",
    "released/",
    "replay/test_blind_spots.py",
    "replay/test_command.py",
    "scheduling/auto_limit/",
    "scheduling/floods/test_days.py",
    "scheduling/floods/test_fleets.py",
    "scheduling/shedding/",
    "scheduling/test_adaptive_limit.py",
    "scheduling/test_decision_cost.py",
    "scheduling/test_hidden_places.py",
    "scheduling/test_lasting_floods.py",
    "scheduling/test_long_requests.py",
    "server/",
    "sharing/cluster/test_deploys.py",
    "sharing/cluster/test_shared_reserve.py",
    "sharing/test_changes_file.py",
    "sharing/test_process_crashes.py",
    "sharing/test_redis_client.py",
    "sharing/test_rolling_windows.py",
    "sharing/test_shared_queue.py",
    "sharing/test_shared_quotas.py",
    "sharing/test_two_workers.py",
    "testing/test_isolation.py",
    "testing/test_servers.py",
)

# ``make lint`` runs this file.
LINT = "docs/test_types.py"

# For each file, the beginnings of the names of some tests.
SAMPLES = {
    "docs/test_links.py": ("test_",),
    "inbound/quotas/test_right_counts.py": ("test_a_refund_does_not_count_in_other_workers",),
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
    if config.getoption("stage") != "quick" or not collection_path.is_file():
        return None
    name = _name_of(collection_path)
    return True if name.startswith(SYSTEM) and name not in SAMPLES else None


@pytest.hookimpl(tryfirst=True)  # so that ``-m`` sees the marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if _name_of(item.path).startswith(SYSTEM):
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
