"""Keeps what one test does to the providers of its process from reaching the next test."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache
from typing import Any

from ezthrottle_provider.inbound.provider import LIVE_PROVIDERS, ON_NEW_PROVIDER, Provider
from ezthrottle_provider.sharing.connection.errors import RedisUnavailableError

_log = logging.getLogger("ezthrottle_provider")


@contextmanager
def isolated_providers() -> Iterator[None]:
    """Reset all providers of this process, and their state in Redis, before and after a block.

    That clears quota counts, rates, plans, what is known about keys, pauses, limits and ``off``. It also undoes each
    ``update`` made in the block. ``usage_db`` is not changed. If a Redis cannot be reached, that is logged.
    """
    providers = list(LIVE_PROVIDERS)
    for provider in providers:
        provider.controls.save_config()
    _reset(providers)

    # A provider that the block creates and drops must live until its state in Redis and in files is reset.
    keep = providers.append
    ON_NEW_PROVIDER.append(keep)
    try:
        yield
    finally:
        ON_NEW_PROVIDER.remove(keep)
        _reset(providers)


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


def _reset(providers: list[Provider]) -> None:
    # A thread sends what it has left when it stops. If it ran on, it could write counts back after the reset.
    threads = [one.sync_thread for one in providers if one.sync_thread is not None and one.sync_thread.is_started]
    for thread in threads:
        thread.stop()

    for provider in providers:
        provider.controls.reset()
        provider.forget_callers()
        with provider.gate.lock:
            provider.gate.scheduler.parking.reset_rates()

        try:
            provider.reset_quotas()
            _reset_shared_rates(provider)
        except (ConnectionError, RedisUnavailableError) as error:
            # The provider may be left over from a test whose Redis has ended.
            _log.warning("%s: its counts are not reset", error)

    for thread in threads:
        thread.ensure_awake()


def _reset_shared_rates(provider: Provider) -> None:
    thread = provider.sync_thread
    if thread is not None:
        prefix = thread.names.key("pace:")
        with closing(thread.connect()) as client:
            client.delete(list(client.find_keys(prefix, prefix + "*")))
