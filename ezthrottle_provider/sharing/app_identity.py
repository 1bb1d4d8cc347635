"""Tells apps apart that have no ``namespace`` of their own.

On one machine, an app is known by its directory (``home_of``), and each of its programs by where its code is
(``local_app_id``). That says nothing across machines: many apps are ``/app/main.py``. There an app is known by the
names that its code defines (``code_sketch``), most of which outlast a deploy.
"""

from __future__ import annotations

import glob
import os
import re
import sys
import sysconfig
import traceback
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from hashlib import blake2b
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, Final

_OWN_PACKAGES: Final = (
    "ezthrottle_provider",
    "starlette_ezthrottle",
    "django_ezthrottle",
    "flask_ezthrottle",
    "gunicorn_ezthrottle",
    "pools_ezthrottle",
)
_MAIN_MODULES: Final = ("__main__", "__mp_main__")
_LIBRARY_FOLDERS: Final = ("site-packages", "dist-packages")
_STANDARD_LIBRARY: Final = sysconfig.get_path("stdlib") + os.sep
# Servers name an app as "module:attribute".
_TARGET: Final = re.compile(r"([\w.]+):[^\W\d].*")
_SKETCH_SIZE: Final = 24
# The part of a path that changes with each deploy: releases/NAME, release-7, or a time such as 20270102093000.
_RELEASE: Final = re.compile(r"(?:(?<=/releases/)[^/]+|(?<=/release)[-_.]?\d[^/]*|(?<=/)20\d{10,12})(?=/|$)")
_PROJECT_FILES: Final = ("ezthrottle.toml", "manage.py", "pyproject.toml", "requirements*.txt", "*/__init__.py")


# The result must not change when a deploy moves the link.
@lru_cache(maxsize=64)
def home_of(directory: str) -> str:
    """Return a path that the directories of all releases of an app have in common. ``*`` stands for the release."""
    if _RELEASE.search(directory):
        return _RELEASE.sub("*", directory)

    real = Path(directory)
    for link in (folder / "current" for folder in real.parents):
        if os.path.islink(link) and real.is_relative_to(target := os.path.realpath(link)):  # noqa: PTH114 - no error
            return str(link / real.relative_to(target))
    given = (path for path in (*map(str, sys.path), os.environ.get("PWD", "")) if path.startswith(os.sep))
    return next((path for path in given if path != directory and os.path.realpath(path) == directory), directory)


def releases_of(home: str) -> list[str]:
    """Return the directories that exist of an app's releases, as far as their names tell."""
    paths = glob.glob(glob.escape(home).replace("[*]", "*"))  # noqa: PTH207 - the pattern is absolute
    return [path for path in paths if home_of(path) == home]


def is_project(folder: Path) -> bool:
    """Return whether a folder has the code of an app, which may be down or keep its files elsewhere."""
    with suppress(OSError):
        has_project_file = any(any(folder.glob(pattern)) for pattern in _PROJECT_FILES)
        return has_project_file or any(b"ezthrottle" in file.read_bytes() for file in folder.glob("*.py"))
    return False


def local_app_id() -> str:
    """Return a hash that all workers of this program on this machine have, whatever their ports and releases."""
    return digest(ascii([_RELEASE.sub("*", trait) for trait in _local_traits()]))


def code_file() -> str:
    """Return the path of the app's main file or its settings; of its directory if it has neither."""
    return os.path.realpath(_local_traits()[0])


def _local_traits() -> list[str]:
    # A Django project is one app, even if both a WSGI and an ASGI server run it.
    settings = sys.modules.get(os.environ.get("DJANGO_SETTINGS_MODULE", ""))
    if settings_file := getattr(settings, "__file__", None):
        return [absolute(settings_file)]

    arguments = [str(argument) for argument in getattr(sys, "argv", ())[1:]]
    if _ENTRY_POINTS:
        return [*_ENTRY_POINTS.values(), *filter(_is_target, arguments)]

    # A gateway has no code of its own. The numbers among its arguments include its port.
    return [absolute("."), *(argument for argument in arguments if not argument.rpartition("=")[2].isdecimal())]


def _is_target(argument: str) -> bool:
    match = _TARGET.fullmatch(argument)
    return match is not None and match[1] in sys.modules


def _find_entry_points() -> dict[str, str]:
    """Return the files of the user's script and of the outermost module that is being imported, by module name."""
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe()) if frame.f_code.co_name == "<module>"]
    found = {}
    for frame in reversed(frames):
        name = str(frame.f_globals.get("__name__"))
        file = frame.f_code.co_filename
        if name.startswith(_OWN_PACKAGES):
            break
        if name not in _MAIN_MODULES:
            found[name] = absolute(file)
            break
        if _is_users_file(file):
            found[name] = absolute(file)
    return found


def absolute(path: str) -> str:
    """Return an absolute path. Links stay, because a deploy may point ``current`` to another folder."""
    try:
        return str(Path(path).absolute())
    except OSError:
        # The working directory was deleted.
        return path


def _is_users_file(file: str) -> bool:
    is_installed = file.startswith(_STANDARD_LIBRARY) or any(folder in file for folder in _LIBRARY_FOLDERS)
    return file.endswith((".py", ".wsgi")) and not is_installed


def code_sketch() -> str:
    """Return a sample of the names that the app's loaded modules define; empty if it has no code of its own."""
    return sketch_of({name for module, members in _app_modules() for name in _defined_names(module, members)})


def sketch_of(names: set[str]) -> str:
    """Return the lowest hashes of some names (Broder, "On the resemblance and containment of documents", 1997)."""
    hashes = sorted({digest(name, size=3) for name in names})
    return " ".join(hashes[:_SKETCH_SIZE])


def are_different_apps(one: str, other: str) -> bool:
    """Return whether two sketches show that most names of the smaller app are missing in the larger one."""
    sketches = (one.split(), other.split())
    # A full sketch says nothing about the hashes above its last.
    highest = min((hashes[-1] for hashes in sketches if len(hashes) >= _SKETCH_SIZE), default="ffffff")
    first, second = ({value for value in hashes if value <= highest} for hashes in sketches)
    return len(first & second) < min(len(first), len(second)) / 2


def _app_modules() -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name and the members of each module that is the user's, or in the package that the server loaded."""
    entry_packages = {name.partition(".")[0] for name in _ENTRY_POINTS}
    for name, module in sys.modules.copy().items():
        # A subclass may be a lazy module, which any access would import.
        if type(module) is not ModuleType:
            continue

        file = str(vars(module).get("__file__"))
        package = str(vars(module).get("__package__") or "")
        is_app = _is_users_file(file) or name.partition(".")[0] in entry_packages
        if is_app and not package.startswith(_OWN_PACKAGES):
            # The module's own name depends on how it was started: uWSGI and mod_wsgi derive it from the folder.
            yield f"{package}.{Path(file).stem}", vars(module).copy()


def _defined_names(module: str, members: dict[str, Any]) -> list[str]:
    """Return the functions and classes of a module, or its own name if it has none."""
    # ``isinstance`` would evaluate lazy objects, such as Flask's ``request``.
    definitions = {name: value for name, value in members.items() if issubclass(type(value), FunctionType | type)}
    own = [name for name, value in definitions.items() if getattr(value, "__module__", "") == members.get("__name__")]
    return [f"{module}.{name}" for name in own] or [module]


def digest(text: str, *, size: int = 6) -> str:
    return blake2b(os.fsencode(text), digest_size=size).hexdigest()


# The app imports this library while it is itself imported. Later its module is no longer in the call stack.
_ENTRY_POINTS: Final = _find_entry_points()
