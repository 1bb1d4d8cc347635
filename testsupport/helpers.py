"""What tests of all folders need."""

import asyncio
import gc
import multiprocessing
import re
import socket
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
_OPEN_FILES = 8192


def nginx_user(folder: Path | str) -> str:
    """Return the directive that runs nginx as the owner of ``folder``. A build's default group may not exist here."""
    return f"user {Path(folder).owner()} {Path(folder).group()};"


def until(holds: Callable[[], object], meanwhile: Callable[[], object] = lambda: None, within_s: float = 60.0) -> None:
    """Wait until something is so; long enough for a busy machine. ``meanwhile`` is done after each look."""
    deadline = time.monotonic() + within_s
    while not holds():
        assert time.monotonic() < deadline, "not in time"
        meanwhile()
        time.sleep(0.005)


async def soon(holds: Callable[[], object], within_s: float = 60.0) -> None:
    """Do as ``until`` in an event loop."""
    deadline = time.monotonic() + within_s
    while not holds():
        assert time.monotonic() < deadline, "not in time"
        await asyncio.sleep(0.001)


def lines_run_by(function: Callable[[], object]) -> int:
    """Return how many lines a function runs in this thread."""
    events = []
    previous = sys.gettrace()

    def trace(frame, event, argument):
        events.append(event)
        return trace

    # A garbage collection would add the lines of finalizers that earlier tests have left.
    was_collecting = gc.isenabled()
    gc.disable()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(previous)
        if was_collecting:
            gc.enable()
    return events.count("line")


def in_own_process(function: Callable[..., Any], *arguments: object) -> Any:
    """Return what a function of a module returns in a new process.

    Counts of objects and bytes are those of the whole process, in which threads of earlier tests may still allocate.
    """
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result()


def unused_port() -> int:
    """Return a loopback port that nobody listens on, for a server that takes no socket."""
    with socket.socket() as probe:
        # A server sets the same option, so a connection of the last test in TIME_WAIT does not matter to either.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def has_file_mark(path: Path, mark: str) -> bool:
    """Return whether the line that sets a file's ``pytestmark`` has a mark. The file is not imported."""
    return re.search(rf"^pytestmark = .*\bpytest\.mark\.{mark}\b", path.read_text("utf-8"), re.MULTILINE) is not None


def unit_tests() -> list[str]:
    """Return the files that are marked ``unit``. They can be named where the others could not be imported."""
    paths = sorted(ROOT.glob("tests/**/test_*.py"))
    return [str(path.relative_to(ROOT)) for path in paths if has_file_mark(path, "unit")]


def raise_open_files() -> None:
    """Allow this process as many sockets as a flood needs; macOS starts with 256."""
    import resource  # not on Windows, where there is no such limit

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _OPEN_FILES if hard == resource.RLIM_INFINITY else min(_OPEN_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
