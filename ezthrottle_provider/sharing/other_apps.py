"""Warns if another app uses the same Redis and namespace, and so the same quotas, pauses and fair shares.

The status of a process that serves requests has a sketch of its code (``app_identity.py``). Each process reads the
others' once, after it has written its own. So of two apps, at least the later one notices.
"""

from __future__ import annotations

import logging
import os
import random
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from typing import Final

from .app_identity import are_different_apps, code_sketch
from .connection.client import RedisClient
from .process_status import ProcessStatus, parse_statuses

# A process writes its next status within this time.
_PUBLISHED_AFTER_S: Final = 1.5
# About this many processes of a namespace read the statuses, or the load on Redis would grow with their square.
_MAX_READERS: Final = 20

_log = logging.getLogger("ezthrottle_provider")


def other_app_warning(statuses: Iterable[ProcessStatus]) -> str:
    """Return a sentence about two processes that run different apps; empty if there are none."""
    process_by_sketch = {status.app: status.process for status in statuses if status.app}
    first = next(iter(process_by_sketch), "")
    for sketch, process in process_by_sketch.items():
        if are_different_apps(first, sketch):
            return (
                f"{process_by_sketch[first]} and {process} run different apps in one Redis namespace, so they share "
                "quotas, limits and pauses. Unless that is intended, give each app its own namespace"
            )
    return ""


class OtherAppCheck:
    """The check of one provider. ``is_serving`` is false in a script or a command, which takes no part."""

    def __init__(
        self, connect: Callable[[], RedisClient], *, is_serving: Callable[[], bool], warn: Callable[[str], None]
    ) -> None:
        self.sketch = ""  # for this process's status
        self._connect = connect
        self._is_serving = is_serving
        self._warn = warn
        self._started_pid = 0

    def start_once(self, processes: int) -> None:
        """Start the check in a thread, so that it delays no sync. ``processes``: how many the namespace has."""
        if self._started_pid == os.getpid() or not self._is_serving():
            return

        # If the system has no thread left, the next call tries again.
        with suppress(RuntimeError):
            threading.Thread(target=self._run, args=(processes,), name="ezthrottle-apps", daemon=True).start()
            self._started_pid = os.getpid()

    def _run(self, processes: int) -> None:
        try:
            self.sketch = code_sketch()
            is_reader = random.random() * processes < _MAX_READERS  # noqa: S311 - a sample, not a secret
            if self.sketch and is_reader:
                time.sleep(_PUBLISHED_AFTER_S)
                self._compare()
        except Exception as error:  # only a warning is lost, and the sync thread reports an outage
            _log.debug("cannot check for other apps in the namespace: %s", type(error).__name__)

    def _compare(self) -> None:
        with closing(self._connect()) as client:
            statuses = parse_statuses(client.read_statuses().rows)
        if text := other_app_warning(statuses):
            self._warn(text)
