"""Real Redis servers for tests.

``redis_server``, ``redis_cluster`` and ``redis_sentinel`` start them on loopback, without root. They stop after the
``with`` block, or when the test process exits or is killed. ``Proxy`` goes between a client and a server, and can
delay, drop or refuse all traffic. The import loads no Redis client and starts nothing.
"""

from .clusters import Cluster, Sentinel, redis_cluster, redis_sentinel
from .endpoint import ServerError
from .programs import find_redis7, find_server, find_valkey
from .proxy import Proxy
from .servers import OwnServer, RedisServer, Traffic, redis_server

__all__ = [
    "Cluster",
    "OwnServer",
    "Proxy",
    "RedisServer",
    "Sentinel",
    "ServerError",
    "Traffic",
    "find_redis7",
    "find_server",
    "find_valkey",
    "redis_cluster",
    "redis_sentinel",
    "redis_server",
]
