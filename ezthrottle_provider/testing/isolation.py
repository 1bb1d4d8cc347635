"""Keeps what one test does to the providers of its process from reaching the next test."""

from __future__ import annotations

import atexit
import logging
import os
import shutil
import tempfile
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Final
from weakref import WeakSet

from ezthrottle_provider.inbound.provider import LIVE_PROVIDERS, ON_NEW_PROVIDER, Provider
from ezthrottle_provider.internal.lifetimes import Collector
from ezthrottle_provider.internal.private_files import STAND_IN_FOLDERS
from ezthrottle_provider.sharing.connection.errors import RedisUnavailableError

# Each block resets all providers, so those of earlier tests must not pile up.
_COLLECTOR: Final = Collector()
_OF_BLOCKS: Final[WeakSet[Provider]] = WeakSet()  # those that were created in a block

_log = logging.getLogger("ezthrottle_provider")


@contextmanager
def isolated_providers() -> Iterator[None]:
    """Reset all providers of this process, and their state in Redis, before and after a block.

    That clears quota counts, rates, plans, what is known about keys, pauses, limits and ``off``. It also undoes each
    ``update`` made in the block. If a Redis cannot be reached, that is logged.

    In the block, a temporary folder stands in for ``state_dir``. No counts are taken from ``usage_db``, and one that a
    running app uses is not written to.
    """
    _COLLECTOR.collect_if_many(LIVE_PROVIDERS)
    providers = WeakSet(LIVE_PROVIDERS)
    # A provider that the block drops must live until its state in Redis and in files is reset. But one of an earlier
    # block is most likely garbage, which would never be collected if each block kept it.
    kept = [provider for provider in providers if provider not in _OF_BLOCKS]

    def adopt(provider: Provider) -> None:
        providers.add(provider)
        kept.append(provider)
        _OF_BLOCKS.add(provider)
        _leave_usage_db(provider)

    with _other_state_dir(providers):
        _prepare(providers)
        _reset(list(providers), resting=())

        ON_NEW_PROVIDER.append(adopt)
        try:
            yield
        finally:
            ON_NEW_PROVIDER.remove(adopt)
            _reset(list(providers), resting=_OF_BLOCKS)


def _prepare(providers: Iterable[Provider]) -> None:
    for provider in providers:
        provider.controls.forget_files()
        provider.controls.save_config()
        _leave_usage_db(provider)


@contextmanager
def _other_state_dir(providers: Iterable[Provider]) -> Iterator[None]:
    STAND_IN_FOLDERS.append(_stand_in_folder(os.getpid()))
    try:
        yield
    finally:
        for provider in providers:
            provider.controls.forget_files()
            # The last metrics of the block would else be added to those of a running app.
            for callback in provider.on_close:
                callback()
        STAND_IN_FOLDERS.pop()


@cache
def _stand_in_folder(process: int) -> Path:
    folder = tempfile.mkdtemp(prefix="ezthrottle_tests_")

    @atexit.register
    def remove() -> None:
        # A forked child must leave it to its parent.
        if os.getpid() == process:
            shutil.rmtree(folder, ignore_errors=True)

    return Path(folder)


def _leave_usage_db(provider: Provider) -> None:
    if provider.config.usage_db and provider.sync_thread is None:
        provider.reset_quotas()


@cache
def create_fixture() -> Any:
    """Return the fixture ``reset_ezthrottle``. Nothing else in this package needs pytest."""
    import pytest

    @pytest.fixture(autouse=True)
    def reset_ezthrottle() -> Iterator[None]:
        """Reset all providers before and after each test."""
        with isolated_providers():
            yield

    return reset_ezthrottle


def _reset(providers: list[Provider], *, resting: Container[Provider]) -> None:
    """The sync threads of the ``resting`` providers start again only with their next request, if there is one."""
    # A thread sends what it has left when it stops. If it ran on, it could write counts back after the reset.
    threads = {one: one.sync_thread for one in providers if one.sync_thread is not None and one.sync_thread.is_started}
    for thread in threads.values():
        thread.stop()

    for provider in providers:
        provider.controls.reset()
        provider.forget_callers()
        provider.gate.call_locked(provider.gate.scheduler.parking.reset_rates)

        try:
            provider.reset_quotas()
        except (ConnectionError, RedisUnavailableError) as error:
            # The provider may be left over from a test whose Redis has ended.
            _log.warning("%s: its counts are not reset", error)

    for provider, thread in threads.items():
        if provider not in resting:
            thread.ensure_awake()
