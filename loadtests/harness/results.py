"""``RESULTS.md``: the missed goals, and each script's verdict and figures. A stopped run continues from this file."""

import hashlib
import os
import platform
import re
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from .reports import missed_goals

__all__ = [
    "FILE_NAME",
    "Result",
    "Status",
    "current_commit",
    "describe_machine",
    "missed_rows",
    "read_results",
    "write_results",
]

Status = Literal["passed", "failed", "invalid", "skipped"]

FILE_NAME: Final = "RESULTS.md"
_TEMPLATE: Final = """\
# Results

`make bench` and `make chaos` write this file. [README.md](README.md) explains the terms.
Each script's docstring gives its method.

## Missed goals

| Script | Check | Result | Goal | Bound |
|---|---|---|---|---|
{missed}

## Scripts

A script that is *no worse than before* keeps its regression bounds, but misses a goal above.

| Script | Verdict | Seconds | Commit | Hardware |
|---|---|---|---|---|
{scripts}

## Figures
{figures}"""
_MEETS_GOALS: Final = "meets its goals"
_KEEPS_BOUNDS: Final = "no worse than before"
_ROW: Final = re.compile(r"^\| \[(\w+)\]\(\S+\) \| (.*) \|$", re.MULTILINE)
_SECTION: Final = re.compile(r"^### (\w+)$", re.MULTILINE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """One run of a script. ``missed`` has the cells of a table's row for each missed goal."""

    name: str
    status: Status
    seconds: int
    commit: str
    machine: str
    missed: tuple[str, ...]
    figures: str = ""  # its report, as Markdown without headings

    @property
    def verdict(self) -> str:
        """The status, in words that tell a goal that is met from a bound that is kept."""
        if self.status != "passed":
            return self.status
        return _KEEPS_BOUNDS if self.missed else _MEETS_GOALS


def missed_rows(report: str) -> tuple[str, ...]:
    """Return ``Result.missed`` for a script's report."""
    return tuple(f"{one['Check']} | {one['Result']} | {one['Goal']} | {one['Bound']}" for one in missed_goals(report))


def read_results(path: Path) -> dict[str, Result]:
    """Return the results in a file by the name of their script; none if the file does not exist."""
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    verdicts, _, sections = text.partition("## Figures")
    goals, _, scripts = verdicts.partition("## Scripts")
    _, *parts = _SECTION.split(sections)
    figures = dict(zip(parts[::2], parts[1::2], strict=True))
    results = {}
    for name, cells in _ROW.findall(scripts):
        verdict, seconds, commit, machine = cells.split(" | ")
        status = "passed" if verdict in (_MEETS_GOALS, _KEEPS_BOUNDS) else verdict
        missed = tuple(row for script, row in _ROW.findall(goals) if script == name)
        results[name] = Result(
            name=name,
            status=status,
            seconds=int(seconds),
            commit=commit,
            machine=machine,
            missed=missed,
            figures=figures.get(name, "").strip(),
        )
    return results


def write_results(path: Path, results: Iterable[Result]) -> None:
    """Replace the file atomically."""
    missed = []
    scripts = []
    figures = ""
    for one in sorted(results, key=lambda result: result.name):
        link = f"[{one.name}]({one.name}.py)"
        missed += [f"| {link} | {row} |" for row in one.missed]
        scripts.append(f"| {link} | {one.verdict} | {one.seconds} | {one.commit} | {one.machine} |")
        if one.figures:
            figures += f"\n### {one.name}\n\n{one.figures}\n"

    text = _TEMPLATE.format(missed="\n".join(missed), scripts="\n".join(scripts), figures=figures)
    draft = path.with_suffix(".tmp")
    draft.write_text(text, encoding="utf-8")
    draft.replace(path)


def current_commit(folder: Path) -> str:
    """Return the short hash of HEAD, and a digest of the uncommitted changes to tracked files if there are any."""

    def git(*arguments: str) -> bytes:
        return subprocess.run(["git", *arguments], cwd=folder, capture_output=True, check=True).stdout

    try:
        commit = git("rev-parse", "--short=7", "HEAD").decode().strip()
        changes = git("diff", "HEAD", "--", ":/", f":!{FILE_NAME}")
    except OSError, subprocess.CalledProcessError:
        return "unknown"
    return f"{commit}-dirty-{hashlib.sha256(changes).hexdigest()[:7]}" if changes else commit


def describe_machine() -> str:
    """Return the processor, the memory, the system and the Python version in one line."""
    processor = platform.machine()
    with suppress(OSError):
        if model := re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE):
            processor = model[1]
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    python = f"{platform.python_implementation()} {platform.python_version()}"
    return f"{cores} cores of {processor}, {memory_gib:.0f} GiB, {platform.system()} {platform.release()}, {python}"
