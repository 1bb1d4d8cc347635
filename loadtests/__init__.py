"""Benchmarks, fault runs and the locust scenario; README.md lists them."""

__all__: list[str] = []
