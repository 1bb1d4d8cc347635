"""Fair turns at ``Depends(..., max_concurrency=...)``, for which FastAPI makes a semaphore in each event loop."""

from typing import Any

from ezthrottle_provider.inbound.app_pools.fair_semaphore import FairSemaphore

from .internals import expect_attributes

__all__ = ["connect"]


def connect(library: Any) -> None:
    """Replace the class of these semaphores. ``library`` is ``fastapi.concurrency``."""
    # Earlier versions have no such argument.
    if not hasattr(library, "Semaphore"):
        return
    expect_attributes(library._DependencyConcurrency.get_semaphore, "Semaphore", "max_concurrency")
    library.Semaphore = _fair_semaphore


def _fair_semaphore(size: int) -> FairSemaphore:
    return FairSemaphore(size, name="FastAPI max_concurrency")
