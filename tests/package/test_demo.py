"""The demo: a short real run, its verdict, its display and its shutdown."""

import contextlib
import http.client
import io
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from rich.console import Console

from ezthrottle_provider.demo import run
from ezthrottle_provider.demo.cpu_wait import CpuWait
from ezthrottle_provider.demo.display import flood_summary, live_view, play_all, slow_summary
from ezthrottle_provider.demo.processes import play
from ezthrottle_provider.demo.scenario import (
    ACTS,
    BASELINE,
    EXPORTER,
    FAIR,
    FLOOD,
    IMPORTER,
    MAX_SLOWDOWN,
    NO_LIMITER,
    QUIET,
    SCRAPER,
    SHARED,
    SLOW_FAIR,
    SLOW_NO_LIMITER,
    Act,
    ActResult,
)
from ezthrottle_provider.demo.verdict import busy_note, failure_reason
from testsupport.helpers import until

ESCAPE = "\x1b"
TIMEOUT_S = 60.0


@contextlib.contextmanager
def started(**options: object) -> Iterator[subprocess.Popen[str]]:
    """``run`` in a process of its own, that ctrl-C reaches wherever the tests were started from."""
    source = (
        "import signal, sys; from ezthrottle_provider.demo import run;"
        f"signal.signal(signal.SIGINT, signal.default_int_handler); sys.exit(run(**{options!r}))"
    )
    command = [sys.executable, "-u", "-c", source]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def read_until(process: subprocess.Popen[str], pattern: str) -> re.Match[str]:
    """The first match in what a process prints."""
    assert process.stdout is not None
    seen = ""
    for line in process.stdout:
        seen += line
        found = re.search(pattern, line)
        if found is not None:
            return found
    raise AssertionError(f"it ended without {pattern!r}:\n{seen}")


def children_of(pid: int) -> list[int]:
    """The processes that a process started, without the helper of ``multiprocessing``."""
    found = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            state, parent = path.read_text().rpartition(")")[2].split()[:2]
            if state != "Z" and int(parent) == pid and b"spawn_main" in path.with_name("cmdline").read_bytes():
                found.append(int(path.parent.name))
    return found


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def refuses_connections(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) != 0


needs_proc = pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="finds processes in /proc")


# A complete run


@pytest.fixture(scope="module")
def played() -> tuple[dict[Act, ActResult], str]:
    """All acts, and what was printed."""
    output = io.StringIO()
    return play_all(Console(file=output, width=120), 8), output.getvalue()


@pytest.mark.timed
def test_the_flood_hurts_in_one_shared_queue_and_not_in_fair_queues(played: tuple[dict[Act, ActResult], str]) -> None:
    results, _ = played
    baseline, no_limiter, shared, fair = (results[act].percentile(0.99) for act in FLOOD.acts)
    # The controls: if these were not bad, the last act would show nothing.
    assert no_limiter > MAX_SLOWDOWN * baseline
    assert shared > MAX_SLOWDOWN * baseline
    assert fair < shared / 3
    assert 0 == sum(results[FAIR].rejected[role] for role in QUIET)
    assert all(sum(result.served[role] for role in QUIET) >= 20 for result in results.values())


@pytest.mark.timed
def test_slow_requests_hurt_without_a_limiter_and_not_in_fair_queues(played: tuple[dict[Act, ActResult], str]) -> None:
    results, _ = played
    baseline, no_limiter, fair = (results[act].percentile(0.95) for act in (BASELINE, SLOW_NO_LIMITER, SLOW_FAIR))
    assert fair < MAX_SLOWDOWN * baseline < no_limiter
    assert 0 == sum(results[SLOW_FAIR].rejected[role] for role in QUIET)
    assert results[SLOW_FAIR].served[EXPORTER] > 0


@pytest.mark.timed
def test_the_paying_customer_gets_more_in_fair_queues_only(played: tuple[dict[Act, ActResult], str]) -> None:
    results, _ = played
    assert results[SHARED].served[IMPORTER] < results[SHARED].served[SCRAPER]
    assert results[FAIR].served[IMPORTER] > 2 * results[FAIR].served[SCRAPER]


@pytest.mark.timed
def test_without_a_flood_a_request_takes_the_time_of_its_handler(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "uvloop.py").write_text("raise ImportError")  # uvloop sets TCP_NODELAY itself; the demo extra lacks it
    monkeypatch.syspath_prepend(tmp_path)
    *_, result = play(BASELINE, 2.0)
    assert result.percentile(0.5) < 40.0  # the handler takes 10 to 30 ms, a delayed ACK 40 more


@pytest.mark.timed  # it shares the run of the timed tests above
def test_without_a_terminal_there_are_lines_and_no_control_codes(played: tuple[dict[Act, ActResult], str]) -> None:
    _, output = played
    assert ESCAPE not in output
    assert output.isascii()
    assert [1] * 5 == [output.count(f"Act {number} of 5") for number in range(1, 6)]


# The verdict, on synthetic measurements


def result_of(p99_ms: float, importer: int = 0, scraper: int = 0, exporter: int = 0) -> ActResult:
    """An act in which each quiet customer had 100 requests, all of one latency."""
    made = ActResult(seconds=5.0, measured_s=5.0)
    for role in QUIET * 100:
        made.record(role, 200, p99_ms)
    made.served.update({IMPORTER: importer, SCRAPER: scraper, EXPORTER: exporter})
    return made


def acts(
    *, shared: float = 500, fair: float = 40, slow_no_limiter: float = 1100, slow_fair: float = 35
) -> dict[Act, ActResult]:
    return {
        BASELINE: result_of(30),
        NO_LIMITER: result_of(900, importer=150, scraper=600),
        SHARED: result_of(shared, importer=350, scraper=1300),
        FAIR: result_of(fair, importer=1250, scraper=312),
        SLOW_NO_LIMITER: result_of(slow_no_limiter, exporter=40),
        SLOW_FAIR: result_of(slow_fair, exporter=25),
    }


def test_a_passing_run_is_summarized_with_its_measurements() -> None:
    assert "" == failure_reason(acts())
    for number in ("30 ms", "900 ms", "500 ms", "40 ms", "0.3 times", "4.0 times"):
        assert number in flood_summary(acts())


def test_the_summary_of_slow_requests_includes_their_cost() -> None:
    results = acts()
    for number in ("30 ms", "1100 ms", "35 ms", "8.0 exports", "5.0 with"):
        assert number in slow_summary(results)


@pytest.mark.parametrize(
    ("figures", "reason"),
    [
        ({"fair": 500.0}, "A flood: with fair queues the quiet customers waited more than"),
        ({"shared": 31.0}, "A flood: an act without fair queues slowed no customer"),
        ({"slow_fair": 500.0}, "Slow requests: with fair queues the quiet customers waited more than"),
        ({"slow_no_limiter": 31.0}, "Slow requests: an act without fair queues slowed no customer"),
    ],
)
def test_a_failing_or_inconclusive_run_reports_the_reason(figures: dict[str, float], reason: str) -> None:
    assert reason in failure_reason(acts(**figures))


@pytest.mark.parametrize("status", [429, 0])
def test_one_rejected_or_lost_quiet_request_fails_the_run(status: int) -> None:
    results = acts()
    results[FAIR].record(QUIET[0], status, 1.0)
    assert "1 requests of quiet customers were rejected or got no response" in failure_reason(results)


def test_a_quiet_request_that_is_rejected_in_the_warm_up_fails_the_run() -> None:
    results = acts()
    results[FAIR].record_warm_up(QUIET[0], 429)
    assert "A flood: 1 requests of quiet customers were rejected" in failure_reason(results)


def test_a_run_without_measurements_fails() -> None:
    assert "measured no request" in failure_reason({**acts(), FAIR: ActResult(seconds=5.0)})


@pytest.mark.parametrize(
    ("measure", "value", "evidence"), [("lag_ms", 400.0, "up to 400 ms late"), ("cpu_wait_share", 0.4, "up to 40 %")]
)
def test_a_busy_machine_is_named_instead_of_a_bug(measure: str, value: float, evidence: str) -> None:
    results = acts(fair=500)
    assert "" == busy_note(results)
    assert "report a bug" in failure_reason(results)

    setattr(results[FAIR], measure, value)
    assert re.search(f"This machine is busy: .*{evidence}", failure_reason(results))
    assert "bug" not in failure_reason(results)


@pytest.mark.timed
@pytest.mark.skipif(not Path("/proc/self/schedstat").exists(), reason="only Linux reports the wait for a core")
def test_a_process_that_shares_its_core_waits_for_it_and_a_sleeping_one_does_not() -> None:
    with contextlib.ExitStack() as stack:
        waits = []
        for code in ("while True: pass", "while True: pass", "import time; time.sleep(60)"):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-IS", "-c", code]))
            stack.callback(process.kill)
            os.sched_setaffinity(process.pid, {min(os.sched_getaffinity(0))})
            waits.append(CpuWait(process.pid))

        busy, _, sleeping = waits
        until(lambda: busy.worst_share() > 0.3)
        sleeping.worst_share()
        time.sleep(1.1)
        assert sleeping.worst_share() < 0.05


def test_a_wait_that_cannot_be_read_is_no_evidence() -> None:
    assert 0.0 == CpuWait(None).worst_share()


# How it looks


@pytest.mark.parametrize("shown", [FAIR, SLOW_FAIR], ids=["flood", "slow requests"])
def test_the_live_view_fits_a_terminal_of_80_columns_and_24_rows(shown: Act) -> None:
    results = acts()
    noisy = shown.noisy[-1]
    results[shown].rejected[noisy] = 1234
    for act in ACTS:
        results[act].measured_s = 4.0
        results[act].latencies_ms[noisy] = [1999.0, 10234.0]
    output = io.StringIO()
    Console(file=output, width=80).print(live_view(shown, results))
    lines = output.getvalue().splitlines()
    assert len(lines) < 24  # one is the cursor's
    assert max(map(len, lines)) <= 80
    assert "1 s left" in output.getvalue()
    assert "1234 rejected" in output.getvalue()
    for role in (*QUIET, *shown.noisy):
        assert any(line.lstrip().startswith(f"{role.name} ({role.tier})") for line in lines)


@pytest.mark.slow
@pytest.mark.parametrize("plain", [False, True])
def test_a_terminal_gets_the_live_table_unless_plain_is_set(plain: bool) -> None:
    command = [sys.executable, "-c", f"from ezthrottle_provider.demo import run; run(plain={plain}, seconds=4)"]
    ours, theirs = os.openpty()
    with subprocess.Popen(command, stdout=theirs, env={**os.environ, "TERM": "xterm-256color"}) as demo:
        shown = b""
        while b"Prologue" not in shown:
            shown += os.read(ours, 4096)
        demo.kill()
    os.close(theirs)
    os.close(ours)
    assert plain == (ESCAPE.encode() not in shown)


# How it ends


@pytest.mark.extended
@needs_proc
def test_ctrl_c_exits_with_130_and_leaves_no_process() -> None:
    with started(plain=True) as demo:
        read_until(demo, "Prologue")
        until(lambda: len(children_of(demo.pid)) == 2)
        children = children_of(demo.pid)
        demo.send_signal(signal.SIGINT)
        read_until(demo, "Interrupted")
        assert 130 == demo.wait(TIMEOUT_S)
        assert [] == [pid for pid in children if is_running(pid)]


@needs_proc
@pytest.mark.slow
def test_child_processes_exit_when_the_demo_is_killed() -> None:
    with started(plain=True) as demo:
        read_until(demo, "Prologue")
        until(lambda: len(children_of(demo.pid)) == 2)
        children = children_of(demo.pid)
        demo.kill()
        until(lambda: not any(map(is_running, children)))


@pytest.mark.extended
def test_serve_keeps_a_fair_api_up_until_ctrl_c(state_dir: Path) -> None:
    with started(serve=True, port=0) as demo:
        port = int(read_until(demo, r"is up at http://127\.0\.0\.1:(\d+)").group(1))
        # A pause that is meant for the user's own app would find the demo by such a file.
        assert [] == [*state_dir.glob("*.worker"), *state_dir.glob("*.process")]
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", "/report", headers={"x-api-key": "demo-anna"})
            response = connection.getresponse()
            assert 200 == response.status
            assert b"database_ms" in response.read()
            assert float(response.headers["x-ezthrottle-rps"]) > 0

            connection.request("GET", "/report", headers={"x-api-key": "made-up"})
            assert 401 == connection.getresponse().status
        demo.send_signal(signal.SIGINT)
        read_until(demo, "Stopped")
        assert 0 == demo.wait(TIMEOUT_S)
    assert refuses_connections(port)


def test_a_port_in_use_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert 2 == run(serve=True, port=port)
    assert f"Cannot listen on 127.0.0.1:{port}" in capsys.readouterr().err


@pytest.mark.slow
def test_a_server_that_does_not_start_says_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "uvicorn.py").write_text("raise ImportError('half installed')")
    monkeypatch.syspath_prepend(tmp_path)
    assert 2 == run(plain=True)
    assert re.search(r"(?s)half installed.*The demo API did not start", capfd.readouterr().err)


@pytest.mark.extended
def test_the_demo_ignores_the_users_config(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EZTHROTTLE_CONFIG", "/nowhere/ezthrottle.toml")
    *_, result = play(FAIR, 1.0)
    assert result.served.total() > 0
