"""Adds up the metrics of the workers on one machine, in a file that they share.

Each worker adds what its counters have gained to the totals, which so outlive it, and replaces its own gauges. The
multiprocess mode of prometheus-client has no computed gauges, never drops a series, and needs a hook for dead workers.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any, Final

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

_GAUGE_TTL_S: Final = 5.0  # a worker that is silent for longer has been killed
_CUSTOMER_TTL_S: Final = 600.0  # a customer's series ends this long after the last worker has reported it

Values = dict[str, float]  # by series: JSON text that includes its labels


class WorkerTotals:
    """One worker's access to the file. Not thread-safe."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._added: Values = {}  # this worker's counters, as far as the totals include them
        self._unshared: dict[str, Any] = {}  # replaces the file on Windows, where each worker reports only itself

    def exchange(self, counters: Values, gauges: Values, *, now: float) -> tuple[Values, list[Values]]:
        """Store this worker's values. Return the totals, and the gauges of each live worker. Raises ``OSError``."""
        with _locked_json(self._path) if fcntl else nullcontext(self._unshared) as state:
            workers = {name: one for name, one in state.get("workers", {}).items() if abs(now - one[0]) < _GAUGE_TTL_S}
            is_new_server = not workers and not self._added and state.get("parent") != os.getppid()
            stored, oldest = {} if is_new_server else state.get("totals", {}), now - _CUSTOMER_TTL_S
            totals = {series: one for series, one in stored.items() if one[1] > oldest or '"customer":' not in series}
            for series, value in counters.items():
                totals[series] = (totals.get(series, (0.0,))[0] + max(0.0, value - self._added.get(series, 0.0)), now)
            workers[f"{os.getpid()}/{id(self)}"] = (now, gauges)
            state.update(parent=os.getppid(), totals=totals, workers=workers)
        self._added = counters
        return {series: value for series, (value, _) in totals.items()}, [values for _, values in workers.values()]


@contextmanager
def _locked_json(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the content of a private file, and write it back. Other workers wait meanwhile."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b", buffering=0) as file:
        if os.fstat(file.fileno()).st_uid != os.geteuid():
            raise PermissionError(f"{path} belongs to another user: remove it, or set state_dir")
        fcntl.flock(file, fcntl.LOCK_EX)
        try:
            stored = file.read()
            try:
                state = json.loads(stored)
            except ValueError:  # new, or damaged by a full disk: Prometheus copes with counters that restart
                state = {}
            yield state
            os.pwrite(file.fileno(), json.dumps(state).encode().ljust(len(stored)), 0)  # one step: a kill may come
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # closing is not enough if the app has forked meanwhile
