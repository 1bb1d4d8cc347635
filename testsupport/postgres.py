"""A real PostgreSQL on loopback, for the tests and benchmarks of the app's pools."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from testsupport.helpers import unused_port

MISSING = "there is no PostgreSQL here: install it, or put its initdb on PATH"


def find_programs() -> Path | None:
    """Return the folder of PostgreSQL's programs. Debian keeps them off the PATH."""
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    return None if found is None else Path(found).resolve().parent


@contextmanager
def postgres_server() -> Iterator[str]:
    """Run a server until the block ends, and yield its URL."""
    programs = find_programs()
    assert programs is not None, MISSING
    port = unused_port()
    # PostgreSQL refuses to run as root.
    user = "nobody" if os.geteuid() == 0 else None

    with TemporaryDirectory() as folder:
        if user is not None:
            shutil.chown(folder, user)

        def run(program: str, *arguments: str) -> None:
            subprocess.run([programs / program, *arguments], cwd=folder, user=user, check=True, capture_output=True)

        run(
            "initdb",
            "--pgdata=data",
            "--username=postgres",
            "--auth=trust",
            "--no-sync",
            "--encoding=UTF8",
            "--no-locale",
        )
        options = f"-p {port} -h 127.0.0.1 -c unix_socket_directories= -c fsync=off -c max_connections=300"
        run("pg_ctl", "start", "--pgdata=data", "--log=log", "--options", options)
        try:
            yield f"postgresql://postgres@127.0.0.1:{port}/postgres"
        finally:
            run("pg_ctl", "stop", "--pgdata=data", "--mode=immediate")
