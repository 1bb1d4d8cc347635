"""A limiter that asks Redis on the path of every request: what ours must not be like, and so its control."""

from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final

from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

__all__ = ["RedisLimiter"]

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[MutableMapping[str, Any], Receive, Send], Awaitable[None]]

_TIMEOUT_S: Final = 5.0
_MOST_CONNECTIONS: Final = 4096
_COUNT: Final = "redis.call('EXPIRE', KEYS[1], 60) return redis.call('INCR', KEYS[1])"


class RedisLimiter:
    """Counts the requests of a key in a script, as one does: a round trip, and then the app. It refuses nobody."""

    def __init__(self, app: App, *, redis_url: str, namespace: str, exempt: str) -> None:
        self._app = app
        self._prefix = f"redis:{namespace}:"
        self._exempt = exempt
        client = Redis.from_url(
            redis_url,
            max_connections=_MOST_CONNECTIONS,  # each request in flight has one; beyond redis-py's own bound it raises
            socket_timeout=_TIMEOUT_S,
            socket_connect_timeout=_TIMEOUT_S,
            retry=Retry(NoBackoff(), 0),
        )
        self._count = client.register_script(_COUNT)

    async def __call__(self, scope: MutableMapping[str, Any], receive: Receive, send: Send) -> None:
        """Serve one request."""
        if scope["path"] != self._exempt:
            key = next((value for name, value in scope["headers"] if name == b"x-api-key"), b"")
            await self._count(keys=[self._prefix + key.decode()])
        await self._app(scope, receive, send)
