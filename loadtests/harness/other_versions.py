"""Calls a function with another version of the package in place of this one."""

from __future__ import annotations

import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any, TypeVar

__all__ = ["call_with_packages"]

T = TypeVar("T")


def call_with_packages(packages: Path, function: Callable[..., T], *arguments: Any) -> T:
    """Call a function in a new interpreter, which imports from the source tree ``packages``."""
    own_path = sys.path
    # A spawned process takes over this path before it imports anything of ours.
    sys.path = [str(packages), str(packages / "integrations"), *own_path]
    try:
        with ProcessPoolExecutor(max_workers=1, mp_context=get_context("spawn")) as pool:
            return pool.submit(function, *arguments).result()
    finally:
        sys.path = own_path
