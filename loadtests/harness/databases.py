"""A real PostgreSQL for a benchmark, from the installed programs; it listens on a socket in its folder only."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

__all__ = ["find_postgres", "postgres"]


def find_postgres() -> Path | None:
    """Return the folder of PostgreSQL's programs; Debian keeps them out of ``PATH``."""
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    return None if found is None else Path(found).parent


@contextmanager
def postgres() -> Iterator[str]:
    """Run a new server, and yield its URL."""
    programs = find_postgres()
    assert programs is not None, "ask find_postgres first"
    user = "nobody" if os.geteuid() == 0 else None  # it refuses to run as root
    with TemporaryDirectory() as folder:
        if user is not None:
            shutil.chown(folder, user)

        def run(program: str, *arguments: str) -> None:
            command = [str(programs / program), "--pgdata", f"{folder}/data", *arguments]
            subprocess.run(command, user=user, cwd=folder, check=True, stdout=subprocess.DEVNULL)

        run("initdb", "--username", "bench", "--auth", "trust", "--no-sync")
        run("pg_ctl", "--log", f"{folder}/log", "--options", f"-k {folder} -h ''", "start")
        try:
            yield f"postgresql://bench@/postgres?host={folder}"
        finally:
            run("pg_ctl", "--mode", "immediate", "stop")
