"""Sends the usage of this process to Redis, through the connection of the sync thread."""

from __future__ import annotations

import logging
from collections.abc import Callable
from math import inf
from typing import Final, Protocol

from .connection.client import RedisClient
from .connection.errors import RedisUnavailableError
from .connection.key_names import KeyNames
from .exchange.usage_batches import UsageBatches
from .fleet_usage import send_batches

# Syncs are at most half a second apart, so no count waits for a second.
_BATCH_INTERVAL_S: Final = 0.4

_log = logging.getLogger("ezthrottle_provider")


class UsageSource(Protocol):
    """The part of ``UsageWriter`` that the sender uses, which documents it."""

    batches: UsageBatches | None
    has_unsent_in_file: bool

    @property
    def has_counts(self) -> bool: ...

    def share(self, namespace: str, on_batches: Callable[[], None]) -> None: ...

    def make_batches(self) -> bool: ...

    def flush(self) -> None: ...


class UsageSender:
    """``source`` returns the present writer, which a fork replaces; None without ``usage_db``."""

    def __init__(self, names: KeyNames, source: Callable[[], UsageSource | None]) -> None:
        self.on_batches: Callable[[], None] = lambda: None  # called when another thread has found something to send
        self._names = names
        self._source = source
        self._batch_at = -inf
        self._is_failing = False  # so that a lasting failure is logged once

    def start(self) -> None:
        """Make the usage go to Redis from now on. A script does not call this, and so leaves the file alone."""
        if (source := self._source()) is not None:
            source.share(self._names.namespace, self.on_batches)

    @property
    def has_batches(self) -> bool:
        batches = self._batches()
        return batches is not None and batches.backlog > 0

    @property
    def is_behind(self) -> bool:
        """Whether Redis lacks more than the counts since the last batch."""
        source = self._source()
        return self.has_batches or (source is not None and source.has_unsent_in_file)

    @property
    def has_unsent(self) -> bool:
        source = self._source()
        return self.is_behind or (source is not None and source.has_counts)

    def check_again(self) -> None:
        """Call this if Redis may have lost data."""
        if (batches := self._batches()) is not None:
            batches.check_again()

    def send(self, client: RedisClient, now: float) -> bool:
        """Send what is due; return whether more can be sent at once. Raises ``RedisUnavailableError``."""
        source = self._source()
        if source is None or source.batches is None:
            return False

        try:
            if now >= self._batch_at:
                self._batch_at = now + _BATCH_INTERVAL_S
                source.make_batches()
            send_batches(client, self._names, source.batches)
        except RedisUnavailableError:
            raise
        except Exception as error:  # also our own bugs: the limits work without the report
            if not self._is_failing:
                _log.warning("cannot send the usage to Redis, and keeps trying: %r", error)
            self._is_failing = True
            return False

        self._is_failing = False
        return self.has_batches

    def collect_last(self) -> None:
        """Put the last counts and those of the file into batches, and save them in case that Redis gets none."""
        source = self._source()
        if source is None:
            return
        if source.batches is None and source.has_counts:
            self.start()
        if source.batches is not None:
            source.flush()

    def send_last(self, client: RedisClient) -> None:
        """Send the next of the batches of a stopping process. Raises the errors of ``RedisClient.call``."""
        if (batches := self._batches()) is not None and batches.backlog:
            send_batches(client, self._names, batches)
            if not batches.backlog and self.has_unsent:
                self.collect_last()

    def _batches(self) -> UsageBatches | None:
        source = self._source()
        return None if source is None else source.batches
