"""Management commands for ``manage.py``."""

from __future__ import annotations

__all__: list[str] = []
