"""The closed-loop example: the middleware announces each customer's rate, and clients in client mode follow it."""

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
    """Run a Python program until the block ends."""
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
    """The URL of the example's running API."""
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
    """Run the example's clients. Return the counts of each second: responses by customer, and rejections."""
    with running(FOLDER / "clients.py", url, *arguments) as clients:
        assert clients.stdout is not None
        lines = [clients.stdout.readline() for _ in range(number)]
    return [{name: int(count) for name, count in re.findall(r"([a-z]{3,}) +(\d+)", line)} for line in lines]


def shares(seconds: list[dict[str, int]], names: tuple[str, ...]) -> list[float]:
    """Return each customer's responses relative to its fair share."""
    counts = [sum(second[name] for second in seconds) for name in names]
    return [count * len(names) / sum(counts) for count in counts]


@pytest.mark.timed
def test_shares_stay_fair_as_customers_join_and_leave(url: str) -> None:
    counts = seconds(url, number=11)
    print(*counts, sep="\n")
    three_customers, four_customers, three_again = counts[1:3], counts[4:6], counts[9:11]
    assert [1, 1, 1] == pytest.approx(shares(three_customers, REGULARS), abs=0.05)
    assert [1, 1, 1, 1] == pytest.approx(shares(four_customers, (*REGULARS, "dora")), abs=0.05)
    assert [1, 1, 1] == pytest.approx(shares(three_again, REGULARS), abs=0.05)
    assert sum(second["ada"] for second in three_again) > 1.15 * sum(second["ada"] for second in four_customers)
    assert 0 == sum(second["refused"] for second in counts)


@pytest.mark.timed
def test_control_clients_that_ignore_the_headers_are_rejected(url: str) -> None:
    assert all(second["refused"] for second in seconds(url, "--greedy", number=3)[1:])


def test_example_config_has_no_errors_or_warnings() -> None:
    found = examine(FOLDER / "ezthrottle.toml", environ={})
    assert ((), ()) == (found.problems, found.warnings)
