"""The closed loop: an API behind our middleware says how fast each customer may go, and clients in client mode do."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ezthrottle_provider.config import examine

FOLDER = Path(__file__).resolve().parents[3] / "examples" / "closed_loop"
REGULARS = ("ada", "ben", "cleo")  # dora comes after three seconds and leaves after six

pytestmark = pytest.mark.skipif(not FOLDER.is_dir(), reason="the examples are in the checkout, not in the wheel")


@contextmanager
def running(*command: object) -> Iterator[subprocess.Popen[str]]:
    """A Python program that is ended with the block."""
    program = subprocess.Popen(
        [sys.executable, *map(str, command)], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    )
    try:
        yield program
    finally:
        program.kill()
        program.communicate()


@pytest.fixture
def url(free_port: int) -> Iterator[str]:
    """Where the example's API runs."""
    with running("-m", "uvicorn", "--app-dir", FOLDER, "--port", free_port, "--no-access-log", "app:app") as server:
        until = time.monotonic() + 60
        while True:
            try:
                socket.create_connection(("127.0.0.1", free_port)).close()
                break
            except ConnectionRefusedError:
                assert server.poll() is None and time.monotonic() < until
                time.sleep(0.05)
        yield f"http://127.0.0.1:{free_port}/report"


def seconds(url: str, *arguments: str, number: int) -> list[dict[str, int]]:
    """Run the example's clients; return what each second of them brought: answers by customer, and refusals."""
    with running(FOLDER / "clients.py", url, *arguments) as clients:
        assert clients.stdout is not None
        lines = [clients.stdout.readline() for _ in range(number)]
    return [{name: int(count) for name, count in re.findall(r"([a-z]{3,}) +(\d+)", line)} for line in lines]


def shares(seconds: list[dict[str, int]], names: tuple[str, ...]) -> list[float]:
    """Return what each customer got, as a part of what would have been fair."""
    counts = [sum(second[name] for second in seconds) for name in names]
    return [count * len(names) / sum(counts) for count in counts]


@pytest.mark.timed
def test_customers_converge_to_their_fair_shares_and_follow_who_comes_and_leaves(url: str) -> None:
    told = seconds(url, number=11)
    print(*told, sep="\n")
    alone, crowded, alone_again = told[1:3], told[4:6], told[9:11]
    assert [1, 1, 1] == pytest.approx(shares(alone, REGULARS), abs=0.05)
    assert [1, 1, 1, 1] == pytest.approx(shares(crowded, (*REGULARS, "dora")), abs=0.05)
    assert [1, 1, 1] == pytest.approx(shares(alone_again, REGULARS), abs=0.05)
    assert sum(second["ada"] for second in alone_again) > 1.15 * sum(second["ada"] for second in crowded)
    assert 0 == sum(second["refused"] for second in told)


@pytest.mark.timed
def test_customers_who_do_not_listen_are_refused(url: str) -> None:
    """The control."""
    assert all(second["refused"] for second in seconds(url, "--greedy", number=3)[1:])


def test_the_config_of_the_example_has_neither_mistakes_nor_doubts() -> None:
    found = examine(FOLDER / "ezthrottle.toml", environ={})
    assert ((), ()) == (found.problems, found.warnings)
