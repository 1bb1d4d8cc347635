"""The rules of CONTRIBUTING.md that ruff has no check for."""

import ast
import re

from tests.package.sources import PACKAGES, modules_of
from testsupport.helpers import ROOT, unit_tests

BROAD_EXCEPT_WITHOUT_REASON = re.compile(r"^ *except (Base)?Exception( as \w+)?:$", re.MULTILINE)
SLEEPS = frozenset({"anyio.sleep", "asyncio.sleep", "time.sleep", "trio.sleep"})


def sleeps(source: str) -> bool:
    """Return whether a module calls a function that sleeps. A program in a string does not count."""
    if ".sleep(" not in source:
        return False
    calls = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call))
    return any(ast.unparse(call.func) in SLEEPS for call in calls)


def test_a_broad_except_carries_its_reason() -> None:
    modules = [path for package in PACKAGES for path in modules_of(package)]
    assert BROAD_EXCEPT_WITHOUT_REASON.search("    except Exception as error:\n")
    assert [] == [path for path in modules if BROAD_EXCEPT_WITHOUT_REASON.search(path.read_text(encoding="utf-8"))]


def test_no_unit_test_sleeps() -> None:
    modules = [ROOT / name for name in unit_tests()]
    assert len(modules) > 40
    assert sleeps("time.sleep(1)")
    assert [] == [path for path in modules if sleeps(path.read_text(encoding="utf-8"))]
