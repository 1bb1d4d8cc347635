"""Connects an adapter to each library with a pool or statements, as soon as the app has imported that library.

None of them is imported here. Some are imported late: Django loads psycopg_pool for its first query, which after a
restart may be the first of a flood. So a finder on ``sys.meta_path`` sees the import, and leaves it to the others.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

from ezthrottle_provider.instrumentation import describe_error

# The adapters that are not connected yet, by the module that each needs.
_pending: Final = {
    "anyio.to_thread": "pools_ezthrottle.anyio_threads",
    "asyncpg.connection": "pools_ezthrottle.statements",
    "asyncpg.pool": "pools_ezthrottle.asyncpg_pools",
    "psycopg": "pools_ezthrottle.statements",
    "psycopg_pool": "pools_ezthrottle.psycopg_pools",
    "sqlalchemy.engine.default": "pools_ezthrottle.statements",
    "sqlalchemy.pool": "pools_ezthrottle.sqlalchemy_pools",
}
_OLDEST_VERSIONS: Final = {
    "anyio": "4.0",
    "asyncpg": "0.29",
    "psycopg": "3.0",
    "psycopg_pool": "3.2",
    "sqlalchemy": "1.4",
}
_NOT_AS_EXPECTED: Final = (
    "W057: this version of %s is not known (%s), so customers do not take turns at its pools. The oldest known is %s. "
    "Set max_concurrent to the size of the pool instead"
)

_log = logging.getLogger("ezthrottle_provider")


def watch_libraries() -> None:
    """Connect the adapters of the libraries that are imported, now or later. Further calls do nothing."""
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)
    for name in tuple(_pending):
        if name in sys.modules:
            # Another thread may be in the middle of that import.
            _connect(name, import_module(name))


def _connect(name: str, library: ModuleType) -> None:
    adapter = _pending.pop(name, None)
    if adapter is None:
        return
    try:
        import_module(adapter).connect(library)
    except Exception as error:  # no version of a library may break the app
        package = name.partition(".")[0]
        _log.warning(_NOT_AS_EXPECTED, package, describe_error(error), _OLDEST_VERSIONS[package])


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in _pending:
            return None

        # Tracing libraries have such finders too, which ask all others in turn.
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                if hasattr(spec.loader, "exec_module"):
                    spec.loader = _Loader(spec.loader)  # type: ignore[assignment]
                return spec
        return None


class _Loader:
    """Stands for a module's loader until the module runs."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        spec = module.__spec__
        if spec is not None and spec.loader is self:  # type: ignore[comparison-overlap]
            spec.loader = module.__loader__ = self._loader
        self._loader.exec_module(module)
        _connect(module.__name__, module)


_FINDER: Final = _Finder()
