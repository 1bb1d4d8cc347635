"""Virtual environments outside the checkout, with the wheel and *exactly* the packages that its metadata asks for.

The packages are linked from the environment of this run. So nothing is downloaded, and a dependency that the code uses
and the metadata does not name is missing there as it would be for a user.
"""

import os
import re
import shutil
import subprocess
import sys
import venv
from collections.abc import Iterable, Iterator
from importlib.metadata import Distribution, distribution, distributions
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from testsupport.helpers import ROOT, unit_tests

__all__ = ["QUICKLY", "ROOT", "SAMPLE", "copy_tests", "make_environment", "run"]

# For pytest, where it runs the tests of this project once more: none that takes long, and few generated examples.
QUICKLY = (
    "-x",
    "-q",
    "-m",
    "not slow and not extended and not timed",
    "-p",
    "no:cacheprovider",
    "--hypothesis-profile=quick",
)

# The tests that run again in other environments. What differs there: threads, loops, imports and the adapters.
SAMPLE = [
    name
    for name in unit_tests()
    if re.search(r"test_(asgi|wsgi|event_loops|gate|resolver|boundaries|django|flask|same_answers)", name)
]

PROJECT = "ezthrottle-provider"


def run(command: Iterable[str | Path], *, cwd: Path) -> str:
    """Run a command that must succeed, without this run's PYTHONPATH; returns what it printed."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(
        [str(part) for part in command],
        cwd=cwd,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


def make_environment(folder: Path, wheel: Path, *, extras: frozenset[str], also: str = "") -> Path:
    """A virtual environment with the wheel, the packages in ``also``, and what they ask for; nothing else."""
    venv.create(folder, with_pip=False, symlinks=True)
    pip = [sys.executable, "-m", "pip", "--python", folder / "bin" / "python"]
    run([*pip, "install", "--quiet", "--no-index", "--no-deps", wheel], cwd=folder)
    (site,) = folder.glob("lib/python*/site-packages")
    (project,) = distributions(path=[str(site)])
    named = [distribution(name) for name in also.split()]
    others = [*named, *(needed for package in named for needed in needed_by(package, frozenset()))]
    for needed in (*needed_by(project, extras), *others):
        for top in {file.parts[0] for file in needed.files or ()} - {"..", "__pycache__"}:
            if not (site / top).exists():  # packages of one namespace share its folder
                (site / top).symlink_to(needed.locate_file(top))
    return folder


def needed_by(project: Distribution, extras: frozenset[str]) -> Iterator[Distribution]:
    """Everything that a distribution asks for, directly or not, as installed in the environment of this run."""
    pending = [(project, extras)]
    seen = set()
    while pending:
        asking, extras = pending.pop()
        if (asking.name, extras) in seen:
            continue
        seen.add((asking.name, extras))
        if asking is not project:
            yield asking
        for requirement in map(Requirement, asking.requires or ()):
            if requirement.marker is None or any(requirement.marker.evaluate({"extra": e}) for e in extras | {""}):
                itself = canonicalize_name(requirement.name) == PROJECT
                wanted = project if itself else distribution(requirement.name)
                pending.append((wanted, frozenset(requirement.extras)))


def copy_tests(elsewhere: Path) -> Path:
    """Put the tests into a new folder, with what they read and without the source; return it."""
    for folder in ("tests", "testsupport", "loadtests"):
        shutil.copytree(ROOT / folder, elsewhere / folder, ignore=shutil.ignore_patterns("__pycache__"))
    for file in ("pyproject.toml", "README.md"):
        shutil.copy(ROOT / file, elsewhere)
    return elsewhere
