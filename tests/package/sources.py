"""The source of the packages, for the tests of its rules."""

from __future__ import annotations

import ast
import importlib.util
from collections.abc import Iterator
from pathlib import Path


def modules_of(package: str) -> list[Path]:
    """The source files of a package, wherever it was installed: the rules hold for the wheel as for the checkout."""
    spec = importlib.util.find_spec(package)
    assert spec is not None
    return sorted(path for folder in spec.submodule_search_locations or [] for path in Path(folder).rglob("*.py"))


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield all statements and handlers, however deep. Faster than ``ast.walk``, as it skips expressions."""
    for block in ("body", "handlers", "cases", "orelse", "finalbody"):
        for child in getattr(node, block, ()):
            yield child
            yield from statements(child)
