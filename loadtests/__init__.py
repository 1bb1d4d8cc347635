"""Benchmarks, fault runs and the locust scenario; README.md lists them."""

from __future__ import annotations

__all__: list[str] = []
