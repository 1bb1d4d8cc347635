"""The source of a released commit, taken from the history of this checkout, and run beside today's."""

import os
import shutil
import subprocess
import sys
import tarfile
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

__all__ = ["BEFORE_LEDGER", "FIRST", "LATEST", "environment_of", "run", "source_of"]

ROOT = Path(__file__).resolve().parents[1]
FIRST = "c4fe2bd"  # the first commit whose stored data must open
BEFORE_LEDGER = "1293f01"  # the last whose workers counted for themselves; its files need a migration
LATEST = "2583c14"  # its programs must keep working, and its workers run beside today's


def source_of(commit: str) -> Path:
    """Return a folder with the packages of a commit. Skips the test where there is no such history.

    The folder is kept in ``build/``, so that all test processes and later runs compile its modules only once.
    """
    folder = ROOT / "build" / "released" / commit
    if folder.exists():
        return folder
    if shutil.which("git") is None:
        pytest.skip(f"git is not installed, so the source of {commit} cannot be read")
    packages = ("ezthrottle_provider", "integrations")
    archive = subprocess.run(["git", "archive", commit, *packages], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this copy has no git history back to {commit}: use a full clone")
    folder.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=folder.parent) as partial, tarfile.open(fileobj=BytesIO(archive.stdout)) as files:
        files.extractall(Path(partial, commit), filter="data")
        with suppress(OSError):  # another test process was first
            Path(partial, commit).rename(folder)
    return folder


def environment_of(source: Path) -> dict[str, str]:
    """The variables with which this Python imports the packages below ``source`` and not today's."""
    path = os.pathsep.join([str(source), str(source / "integrations")])
    return {**os.environ, "PYTHONPATH": path, "PYTHONSAFEPATH": "1", "PYTHONDONTWRITEBYTECODE": ""}


def run(source: Path, *arguments: str) -> str:
    """Run this Python on a released source, with the tests of this checkout, until it ends well; returns its output."""
    environment = environment_of(source)
    environment["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
    command = [sys.executable, *arguments]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert 0 == done.returncode, done.stderr
    return done.stdout
