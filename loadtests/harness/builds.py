"""The compiled build: making its wheel, and calling a function with it in place of the source."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from importlib.util import find_spec
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Final, TypeVar

__all__ = ["build_wheel", "call_with_packages", "can_compile", "is_compiled"]

_ROOT: Final = Path(__file__).resolve().parents[2]

T = TypeVar("T")


def is_compiled() -> bool:
    """Return whether this process imports the compiled build, which alone has this module."""
    return find_spec("ezthrottle_provider__mypyc") is not None


def can_compile() -> bool:
    """Return whether Python's headers are here, and the C compiler that ``hatch_build.py`` would use."""
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")[0]
    has_headers = Path(sysconfig.get_path("include"), "Python.h").exists()
    return has_headers and shutil.which(compiler) is not None


def build_wheel(folder: Path) -> Path:
    """Compile the working tree into a wheel in an empty folder, and return its path."""
    command = [sys.executable, "-m", "build", "--no-isolation", "--outdir", folder, _ROOT]
    subprocess.run(command, cwd=folder, env={**os.environ, "EZTHROTTLE_COMPILE": "1"}, check=True)
    (wheel,) = folder.glob("*.whl")
    return wheel


def call_with_packages(packages: Path, function: Callable[..., T], *arguments: Any) -> T:
    """Call a function in a new interpreter, which imports from ``packages``: an unpacked wheel, or a source tree."""
    own_path = sys.path
    # A spawned process takes over this path before it imports anything of ours.
    sys.path = [str(packages), str(packages / "integrations"), *own_path]
    try:
        with ProcessPoolExecutor(max_workers=1, mp_context=get_context("spawn")) as pool:
            return pool.submit(function, *arguments).result()
    finally:
        sys.path = own_path
