"""Each row of SECURITY.md names tests that exist."""

import re

import pytest

from testsupport.helpers import ROOT


def rows() -> list[str]:
    lines = (ROOT / "SECURITY.md").read_text().splitlines()
    found = [line for line in lines if line.startswith("| ") and not line.startswith("| Attempt ")]
    assert found
    return found


def has_its_tests(row: str) -> bool:
    named = re.findall(r"`(tests/\S+?\.py)::(\w+)`", row)
    for file, name in named:
        path = ROOT / file
        if not path.exists() or not re.search(rf"^(async )?def {name}\(", path.read_text(), re.MULTILINE):
            return False
    return bool(named)


def test_each_defence_names_tests_that_exist() -> None:
    assert [] == [row for row in rows() if not has_its_tests(row)]


@pytest.mark.parametrize("cell", ["", "`tests/gone.py::test_it`", "`testsupport/helpers.py::test_it`"])
def test_control_a_row_without_its_test_is_found(cell: str) -> None:
    assert not has_its_tests(f"| An attempt | A defence | {cell} |")
