"""The oldest release of this Python that the machine has: a distribution keeps the one with which it came out."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.packaging.environments import QUICKLY
from testsupport.helpers import ROOT

_VERSION = "import sqlite3, ssl, sys; print(*sys.version_info[:3])"


def oldest_release() -> str:
    """Find a Python that runs the packages of this environment and is older, or skip the test."""
    name = f"python3.{sys.version_info.minor}"
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
    found = {sys.version_info[:3]: sys.executable}
    for path in (*(Path(folder, name) for folder in os.get_exec_path()), *pyenv.glob(f"versions/*/bin/{name}")):
        if path.exists():
            probe = subprocess.run([path, "-c", _VERSION], capture_output=True, text=True, check=False)
            if probe.returncode == 0:  # else it lacks a module, or is pyenv's stand-in for a version that is off
                major, minor, patch = map(int, probe.stdout.split())
                found[major, minor, patch] = str(path)
    if min(found) == sys.version_info[:3]:
        pytest.skip(f"there is no {name} here that is older than {'.'.join(map(str, min(found)))}")
    return found[min(found)]


@pytest.mark.extended
def test_jobs_are_made_and_looked_up_with_an_older_release_of_this_python(tmp_path: Path) -> None:
    python = oldest_release()
    # redis-py asks for this package below 3.11.3. It does what Python does by itself since 3.11.
    (tmp_path / "async_timeout.py").write_text("from asyncio import timeout\n", encoding="utf-8")
    packages = (ROOT, ROOT / "integrations", sysconfig.get_path("purelib"), tmp_path)
    done = subprocess.run(
        [
            python,
            "-m",
            "pytest",
            *QUICKLY,
            "tests/outbound/jobs/test_client.py",
            "tests/outbound/jobs/stores/test_lists.py",
            "-ksqlite",
        ],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(map(str, packages))},
        capture_output=True,
        text=True,
        check=False,
    )
    assert 0 == done.returncode, done.stdout + done.stderr
