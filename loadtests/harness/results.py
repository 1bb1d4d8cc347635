"""``RESULTS.md``: one section for each script. The file is also the state from which a stopped run continues.

Each section begins with an HTML comment that holds its ``Result`` as JSON. All else but its body is rendered from
these.
"""

from __future__ import annotations

import hashlib
import json
import os
import platform
import re
import subprocess
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Literal

from .reports import missed_goals

__all__ = ["FILE_NAME", "Result", "Status", "current_commit", "describe_machine", "read_results", "write_results"]

Status = Literal["passed", "failed", "invalid", "skipped"]

FILE_NAME: Final = "RESULTS.md"
_SECTION: Final = re.compile(r"^<!-- (\{.*?\}) -->\n## .*?\n\n.*?\n\n(.*?)(?=^<!-- \{|\Z)", re.MULTILINE | re.DOTALL)
_HEADER: Final = """\
# Results

`make bench` and `make chaos` write this file; [README.md](README.md) explains its terms.

* Commit: `{commit}`
* Hardware: {machine}

## Missed goals

{missed}

## Scripts

A script passes if its figures keep their regression bounds, even where they miss a goal.

| Script | Status | Seconds |
|---|---|---|
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """One run of a script. ``body`` is Markdown: the claim, and the script's report."""

    name: str
    status: Status
    seconds: int
    commit: str
    machine: str
    body: str


def read_results(path: Path) -> dict[str, Result]:
    """Return the results in a file by the name of their script; none if the file does not exist."""
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    results = (Result(**json.loads(fields), body=body.strip()) for fields, body in _SECTION.findall(text))
    return {result.name: result for result in results}


def write_results(path: Path, results: Iterable[Result]) -> None:
    """Replace the file atomically. Its header names the commit and the machine of most results."""
    ordered = sorted(results, key=lambda result: result.name)
    [((commit, machine), _)] = Counter((result.commit, result.machine) for result in ordered).most_common(1)
    text = _HEADER.format(commit=commit, machine=machine, missed=_list_missed_goals(ordered))
    text += "".join(f"| [{one.name}](#{one.name}) | {one.status} | {one.seconds} |\n" for one in ordered)
    for result in ordered:
        fields = json.dumps({name: value for name, value in asdict(result).items() if name != "body"})
        summary = f"**{result.status.capitalize()}**, {result.seconds} s."
        summary += f" Commit: `{result.commit}`." if result.commit != commit else ""
        summary += f" Hardware: {result.machine}." if result.machine != machine else ""
        text += f"\n<!-- {fields} -->\n## {result.name}\n\n{summary}\n\n{result.body}\n"
    draft = path.with_suffix(".tmp")
    draft.write_text(text, encoding="utf-8")
    draft.replace(path)


def _list_missed_goals(results: Iterable[Result]) -> str:
    rows = []
    for result in results:
        script = f"[{result.name}](#{result.name})"
        if result.status != "passed":
            script += f" ({result.status})"
        for check in missed_goals(result.body):
            cells = [script, check["Check"], check["Result"], check["Goal"], check["Bound"]]
            rows.append(f"| {' | '.join(cells)} |")
    if not rows:
        return "No report below has a missed goal."
    return "\n".join(["| Script | Check | Result | Goal | Bound |", "|---|---|---|---|---|", *rows])


def current_commit(folder: Path) -> str:
    """Return the short hash of HEAD, and a digest of the uncommitted changes to tracked files if there are any."""

    def git(*arguments: str) -> bytes:
        return subprocess.run(["git", *arguments], cwd=folder, capture_output=True, check=True).stdout

    try:
        commit = git("rev-parse", "--short=7", "HEAD").decode().strip()
        changes = git("diff", "HEAD", "--", ":/", f":!{FILE_NAME}")
    except (OSError, subprocess.CalledProcessError):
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
