"""What a message tells the user to do when an optional dependency is missing."""

from __future__ import annotations


def install_hint(extra: str) -> str:
    """Return the instruction to install an extra. The package is not on PyPI, so pip cannot find it by its name."""
    return f'In your clone of ezthrottle-provider, run: pip install ".[{extra}]"'
