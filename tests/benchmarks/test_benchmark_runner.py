"""The runner of one benchmark, and that of all: neither may call one good that broke, hung or measured nothing."""

from __future__ import annotations

import json
import math
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from loadtests.run_all import HERE, discover, main, parse_result, run_script

SCRIPTS = [*discover(HERE, "bench"), *discover(HERE, "chaos")]
HOLDS = 'print("a line"); print(\'RESULT {"ok": true, "ratio": 1.125}\')'
# What a benchmark starts and may forget to end.
SERVER = [sys.executable, "-c", "import threading; threading.Event().wait(600)"]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """An empty folder for scripts, of another name than the real one, which would be found first."""
    folder = tmp_path / "measurements"
    folder.mkdir()
    return folder


def script(folder: Path, name: str, source: str) -> Path:
    path = folder / f"{name}.py"
    path.write_text(source, encoding="utf-8")
    return path


def test_a_script_that_holds_gives_its_figures(folder: Path) -> None:
    outcome = run_script(script(folder, "bench_good", HOLDS))
    assert outcome.ok
    assert {"ok": True, "ratio": 1.125} == outcome.figures


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ('print("RESULT {}"); raise SystemExit(3)', "exit code 3"),
        ('print("nothing measured")', "printed no RESULT line"),
        ('print("RESULT [1, 2]")', "printed no RESULT line"),
        ("print('RESULT {\"ok\": false}')", 'said "ok": false'),
    ],
)
def test_a_script_that_does_not_hold_is_a_failure(folder: Path, source: str, problem: str) -> None:
    assert problem == run_script(script(folder, "bench_bad", source)).problem


def test_a_script_that_hangs_is_ended_together_with_what_it_started(folder: Path) -> None:
    source = f"import subprocess; subprocess.run({SERVER})"
    outcome = run_script(script(folder, "bench_stuck", source), time_limit_s=0.5)
    assert "took longer than 0.5 s" == outcome.problem
    assert outcome.elapsed_s < 30


def test_a_server_that_a_script_forgot_does_not_keep_the_run_waiting(folder: Path) -> None:
    forget = f"import subprocess; subprocess.Popen({SERVER})\n"
    outcome = run_script(script(folder, "bench_forgetful", forget + HOLDS), time_limit_s=60)
    assert outcome.ok
    assert outcome.elapsed_s < 30


def test_one_failure_fails_the_whole_run_and_every_figure_is_kept(folder: Path) -> None:
    script(folder, "bench_good", HOLDS)
    script(folder, "bench_bad", "raise SystemExit(1)")
    assert 1 == main(["bench"], folder=folder)
    report = json.loads((folder.parent / "build" / "bench.json").read_text(encoding="utf-8"))
    assert [("bench_bad", False), ("bench_good", True)] == [(row["name"], row["ok"]) for row in report["results"]]
    assert 1.125 == report["results"][1]["figures"]["ratio"]


def test_only_picks_by_a_part_of_the_name(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    script(folder, "bench_good", HOLDS)
    script(folder, "bench_bad", "raise SystemExit(1)")
    script(folder, "chaos_good", HOLDS)
    assert 0 == main(["bench", "--only", "good"], folder=folder)
    assert "bench_good: ok" in capsys.readouterr().out


def test_a_run_that_finds_nothing_is_not_a_success(folder: Path) -> None:
    assert 2 == main(["chaos"], folder=folder)


@pytest.mark.parametrize("line", ["", "RESULT", "RESULT ", "RESULT nothing", " RESULT {}", "result {}", "RESULT 1"])
def test_only_a_json_object_counts_as_a_result(line: str) -> None:
    assert parse_result(line) is None


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    rounds: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    part: Part | None
    warm_up_s: float = 2.0
    redis: bool = False
    keep: Path | None = None
    only: tuple[str, ...] = field(default=("a", "b", "c"), metadata={"choices": ["a", "b", "c"]})
    limits: dict[int, float] = field(default_factory=dict)


FULL, QUICK = Plan(part=Part(rounds=9)), Plan(part=Part(rounds=1), warm_up_s=0.1)


def exit_code(measure: Callable[[Plan], Report], *argv: str, quick: Plan | None = QUICK) -> object:
    with pytest.raises(SystemExit) as ended:
        run(measure, FULL, quick, argv=argv)
    return ended.value.code


@pytest.mark.parametrize(
    ("line", "plan"),
    [
        ("", FULL),
        ("--quick", QUICK),
        ("--warm-up-s 0", replace(FULL, warm_up_s=0.0)),
        ("--rounds 5 --quick", replace(QUICK, part=Part(rounds=5))),
        ("--redis --keep logs", replace(FULL, redis=True, keep=Path("logs"))),
        ("--only c --only a b", replace(FULL, only=("c", "a", "b"))),
    ],
)
def test_the_command_line_picks_a_plan_and_changes_its_fields(line: str, plan: Plan) -> None:
    given: list[Plan] = []
    exit_code(lambda one: given.append(one) or Report("nothing"), *line.split())
    assert [plan] == given


@pytest.mark.parametrize("line", ["--quick", "--rounds many", "--only d", "--limits 1", "--kills 3"])
def test_what_the_plans_do_not_have_is_refused_before_anything_is_measured(line: str) -> None:
    assert 2 == exit_code(lambda _: pytest.fail("it measured"), *line.split(), quick=None)


@pytest.mark.parametrize(("ratio", "invalid", "code"), [(1.5, "", 0), (1.6, "", 1), (1.5, "a busy machine", 3)])
def test_the_exit_code_and_the_last_line_tell_the_verdict(
    ratio: float, invalid: str, code: int, capsys: pytest.CaptureFixture[str]
) -> None:
    report = Report("a title", "a column")
    report.row("[/not markup]")
    report.limits("leg", {"ratio": ratio, "calls": 7}, ratio=1.5)
    report.invalid = invalid
    assert code == exit_code(lambda _: report, "--quick")
    result = parse_result(capsys.readouterr().out.splitlines()[-1]) or {}
    assert (code == 0, ratio, 7) == (result["ok"], result["leg: ratio"], result["leg: calls"])
    assert {"warm_up_s": 0.1, "redis": False} == result["plan"]


def test_a_report_that_checks_nothing_does_not_hold() -> None:
    assert 1 == exit_code(lambda _: Report("nothing"))


@pytest.mark.parametrize(
    ("demand", "holding"), [("below", [0]), ("at_most", [0, 1]), ("exactly", [1]), ("at_least", [1, 2]), ("above", [2])]
)
def test_each_demand_holds_on_its_side_of_the_limit_and_never_without_a_number(demand: str, holding: list[int]) -> None:
    report = Report("demands")
    for value in (0, 1, 2, math.nan):
        getattr(report, demand)(str(value), value, 1)
    assert holding == [check.value for check in report.checks.values() if check.holds]


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_every_script_leaves_its_command_line_and_its_verdict_to_the_runner(path: Path) -> None:
    source = path.read_text(encoding="utf-8")
    assert [] == re.findall(r"\bargparse\b|\bRESULT\b|\bRESULT_PREFIX\b|\.show\(", source)
    assert re.search(
        r'\nif __name__ == "__main__":\n    run\((measure|pinned\(measure\)), FULL(, QUICK)?\)\n\Z', source
    )
    assert ("pinned(measure)" in source) == ("def measure(plan: Plan, placement: Placement)" in source)


@pytest.mark.slow
def test_every_script_starts_and_tells_its_options() -> None:
    source = f"""
import contextlib, runpy
for name in {[path.stem for path in SCRIPTS]}:
    with contextlib.suppress(SystemExit):
        runpy.run_module("loadtests." + name, run_name="__main__", alter_sys=True)
"""
    done = subprocess.run([sys.executable, "-c", source, "--help"], cwd=HERE.parent, capture_output=True, text=True)
    assert 0 == done.returncode, done.stderr
    assert 0 < len(SCRIPTS) == done.stdout.count("usage: ")
