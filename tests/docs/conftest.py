"""A machine on which to follow a page."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from .blocks import blocks_of, treatment
from .machines import Machine, internet


@pytest.fixture(scope="session")
def net(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    with internet(tmp_path_factory.mktemp("internet")) as net:
        yield net


@pytest.fixture
def read_page(tmp_path: Path, net: dict[str, Any]) -> Iterator[Callable[[str, str], None]]:
    """What runs all blocks of a text, as those of a page."""
    machines = []

    def run(page: str, text: str) -> None:
        machine = Machine(tmp_path, net, text=text)
        machines.append(machine)
        for block in blocks_of(page, text):
            machine.run(block, treatment(block))

    yield run
    for machine in machines:
        machine.close()
