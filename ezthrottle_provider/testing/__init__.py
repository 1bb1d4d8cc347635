"""Fakes and real Redis servers for tests, of this library and of code that uses it.

``FakeClock`` is a manual clock, and ``RecordingHook`` collects the middleware's events. ``redis_server``,
``redis_cluster`` and ``redis_sentinel`` start real servers on loopback, without root. They stop after the ``with``
block, or when the test process exits or is killed. ``Proxy`` goes between a client and a server, and can delay, drop or
refuse all traffic. The import loads no Redis client and starts nothing.

``isolated_providers`` resets all providers around a block, and the pytest fixture ``reset_ezthrottle`` around a test.
"""

from __future__ import annotations

from typing import Any

from .clusters import Cluster, Sentinel, redis_cluster, redis_sentinel
from .endpoint import ServerError
from .fakes import FakeClock, RecordingHook
from .isolation import create_fixture, isolated_providers
from .programs import find_redis7, find_server, find_valkey
from .proxy import Proxy
from .servers import OwnServer, RedisServer, Traffic, redis_server

__all__ = [
    "Cluster",
    "FakeClock",
    "OwnServer",
    "Proxy",
    "RecordingHook",
    "RedisServer",
    "Sentinel",
    "ServerError",
    "Traffic",
    "find_redis7",
    "find_server",
    "find_valkey",
    "isolated_providers",
    "redis_cluster",
    "redis_sentinel",
    "redis_server",
]


def __getattr__(name: str) -> Any:
    # The fixture is not in ``__all__``, since a star import must neither need pytest nor switch the fixture on.
    if name == "reset_ezthrottle":
        return create_fixture()
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
