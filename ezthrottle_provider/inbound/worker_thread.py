"""The thread with which a server's worker keeps up with the others if there is no Redis, and so no sync thread.

Ticks cannot do this, because they stop while a worker is idle, and while all its threads hang. An idle worker would
then serve the next request of a paused customer, and the dashboard would not hear of a worker that hangs.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final
from weakref import WeakMethod

from ezthrottle_provider.monitor.background import cooperative

_INTERVAL_S: Final = 0.5


class WorkerThread:
    """Calls the method ``step`` twice a second, until that returns False or its object is gone."""

    def __init__(self, step: Callable[[], bool]) -> None:
        self._step = WeakMethod(step)
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread unless it runs, also after a fork. Never raises."""
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=self._run, name="ezthrottle-worker", daemon=True)
            # No thread starts at the system's limit or during shutdown. The next call tries again.
            with suppress(RuntimeError):
                self._thread.start()

    def _run(self) -> None:
        time.sleep(_INTERVAL_S)
        while self._take_step():
            time.sleep(_INTERVAL_S)

    def _take_step(self) -> bool:
        step = self._step()
        with cooperative():
            return step is not None and step()
