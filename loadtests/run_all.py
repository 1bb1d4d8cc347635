"""Run the benchmarks (``bench_*.py``) or the fault runs (``chaos_*.py``) one after another, and write ``RESULTS.md``.

A run continues where the last one stopped: a script that has passed or failed on this commit is not run again.
The exit code is 0 if every script passed or was skipped, 1 if not, and 2 if none matches.
"""

import argparse
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from loadtests.harness.reports import INVALID, REPORT_HEADING, SKIPPED
from loadtests.harness.results import (
    FILE_NAME,
    Result,
    Status,
    current_commit,
    describe_machine,
    missed_rows,
    read_results,
    write_results,
)

__all__ = ["discover", "main", "run_script"]

HERE: Final = Path(__file__).resolve().parent
_TIME_LIMIT_S: Final = 4 * 3600.0  # the simulated services take hours on a slow machine


def discover(folder: Path, kind: str, only: Sequence[str] = ()) -> list[Path]:
    """Return the scripts of a kind; with ``only``, those whose name contains one of its words."""
    scripts = sorted(folder.glob(f"{kind}_*.py"))
    return [script for script in scripts if not only or any(word in script.stem for word in only)]


def run_script(script: Path, *, time_limit_s: float = _TIME_LIMIT_S) -> tuple[Status, str]:
    """Run a script and show its output. Return its status, and its report or the reason why it has none."""
    process = subprocess.Popen(
        [sys.executable, "-u", "-m", f"{script.parent.name}.{script.stem}"],
        cwd=script.parent.parent,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        errors="replace",
        start_new_session=True,  # so that the servers that it starts can be killed with it
    )
    lines: list[str] = []

    def relay() -> None:
        assert process.stdout is not None
        with process.stdout:
            for line in process.stdout:
                lines.append(line)
                print(line, end="", flush=True)

    reader = threading.Thread(target=relay)
    reader.start()
    try:
        exit_code = process.wait(time_limit_s)
    except subprocess.TimeoutExpired:
        return "failed", f"The script took longer than {time_limit_s:g} s."
    finally:
        # A forgotten server would hold the pipe open. An empty group raises the second error on macOS.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        reader.join()
    _, heading, report = "".join(lines).partition(REPORT_HEADING)
    if heading:
        return (
            "passed" if exit_code == 0 else "invalid" if exit_code == INVALID else "failed",
            heading + report.rstrip(),
        )
    if exit_code == SKIPPED and lines:
        return "skipped", lines[-1].strip()
    return "failed", f"The script exited with code {exit_code} and printed no report."


def main(argv: Sequence[str] | None = None, *, folder: Path = HERE) -> int:
    """Run the command line and return its exit code."""
    options = _parser().parse_args(argv)
    scripts = discover(folder, options.kind, options.only)
    if not scripts:
        print(f"No {options.kind}_*.py in {folder.name}/ matches. --list shows the names.", file=sys.stderr)
        return 2
    if options.list:
        print("\n".join(script.stem for script in scripts))
        return 0
    path = folder / FILE_NAME
    commit = current_commit(folder)
    machine = describe_machine()
    results = {name: result for name, result in read_results(path).items() if (folder / f"{name}.py").exists()}
    if options.fresh:  # all at once, so that a fresh run that is stopped does not continue with older results
        results = {name: result for name, result in results.items() if folder / f"{name}.py" not in scripts}
    for number, script in enumerate(scripts, start=1):
        last = results.get(script.stem)
        if not options.only and last is not None and _is_final(last, commit, machine):
            continue
        print(f"\n==> [{number}/{len(scripts)}] {script.stem}", flush=True)
        started = time.monotonic()
        status, report = run_script(script, time_limit_s=options.time_limit)
        results[script.stem] = Result(
            name=script.stem,
            status=status,
            seconds=round(time.monotonic() - started),
            commit=commit,
            machine=machine,
            missed=missed_rows(report),
            figures=report.removeprefix(REPORT_HEADING).strip(),
        )
        write_results(path, results.values())
    selected = [results[script.stem] for script in scripts]
    print("", *(f"{one.verdict:20} {one.seconds:4} s  {one.name}" for one in selected), sep="\n")
    print(f"Missed goals: {sum(len(one.missed) for one in selected)}")
    print(f"{sum(one.seconds for one in selected) / 60:.1f} minutes; see {folder.name}/{FILE_NAME}")
    return 0 if all(one.status in ("passed", "skipped") for one in selected) else 1


def _is_final(result: Result, commit: str, machine: str) -> bool:
    """Whether a result is kept. A failure is kept too: a script that is repeated until it passes shows nothing."""
    is_current = commit != "unknown" and (result.commit, result.machine) == (commit, machine)
    return is_current and result.status in ("passed", "failed")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m loadtests.run_all", description=__doc__)
    parser.add_argument("kind", choices=["bench", "chaos"])
    parser.add_argument(
        "--only", action="append", default=[], metavar="WORD", help="run the scripts whose name contains it, again"
    )
    parser.add_argument("--fresh", action="store_true", help="discard the earlier results of these scripts")
    parser.add_argument("--list", action="store_true", help="print their names and stop")
    parser.add_argument("--time-limit", type=float, default=_TIME_LIMIT_S, metavar="SECONDS", help="for each script")
    return parser


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("\nStopped. Without --fresh, the same command continues from here.")
