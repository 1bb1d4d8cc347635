"""Records what the programs in ``COMMIT/manual`` print on their release: ``python -m tests.released.results COMMIT``.

They are put together from the manual of that release, and print nothing that depends on the time or the machine.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from testsupport.releases import environment_of, source_of


def output_of(program: Path, source: Path) -> str:
    """Run a program in an empty folder, on the packages below ``source``, and return what it prints."""
    with TemporaryDirectory() as folder:
        environment = {**environment_of(source), "TMPDIR": folder}
        command = [sys.executable, str(program)]
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert 0 == done.returncode, done.stderr
    return done.stdout


if __name__ == "__main__":
    (commit,) = sys.argv[1:]
    for path in Path(__file__).parent.glob(f"{commit}/manual/*.py"):
        path.with_suffix(".txt").write_text(output_of(path, source_of(commit)), encoding="utf-8")
