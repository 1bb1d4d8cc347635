"""The source of the packages, for the tests of its rules."""

import ast
import importlib.util
from collections.abc import Iterator
from pathlib import Path

PACKAGES = (
    "ezthrottle_provider",
    "starlette_ezthrottle",
    "django_ezthrottle",
    "flask_ezthrottle",
    "gunicorn_ezthrottle",
    "pools_ezthrottle",
)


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


def imports_of(source: str, package: str) -> set[str]:
    """Every module that a module of ``package`` imports, also for types only and inside of functions, by full name."""
    found = set()
    for node in statements(ast.parse(source)):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            above = package.split(".")[: len(package.split(".")) - node.level + 1] if node.level else []
            base = ".".join([*above, *([node.module] if node.module else [])])
            found |= {f"{base}.{alias.name}" for alias in node.names}
    return found


def name_of(path: Path, package: str) -> str:
    """The full name of a module of a package; that of an ``__init__.py`` ends with ``__init__``."""
    parts = path.with_suffix("").parts
    return ".".join(parts[len(parts) - parts[::-1].index(package) - 1 :])
