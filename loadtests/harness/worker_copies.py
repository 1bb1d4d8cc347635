"""Makes a few real workers look like many to Redis, by repeating their script calls under other names.

Redis counts the copies as workers, so the real ones choose their intervals and messages as in a cluster of that size.
A copy discards its replies, so it cannot stand for a worker that leases slots or reserves send times.
"""

import asyncio
from collections.abc import Sequence
from functools import cache
from random import Random
from typing import Any, Final

import redis

from ezthrottle_provider import Provider
from ezthrottle_provider.redis_client.client import RedisClient, ScriptCall
from ezthrottle_provider.redis_client.scripts import Script
from ezthrottle_provider.sharing.sync_thread import SyncThread
from testsupport.redis_servers import RedisServer

__all__ = ["LOCAL_PREFIX", "WorkerCopies"]

LOCAL_PREFIX: Final = b"local-0000"
"""Each copy renames the customers whose id starts with this. All others are common to all workers."""

_MAX_DELAY_S: Final = 1.0  # the longest interval of a worker's calls
_SLOW_TIME: Final = """local function slow_time()
  local time = redis.call('TIME')
  local us = math.floor((time[1] * 1e6 + time[2]) / %f)
  return {math.floor(us / 1e6), math.fmod(us, 1e6)}
end
"""


class WorkerCopies:
    """The copies of one worker. Each has its own connection, and lags behind the worker by its own fixed time."""

    def __init__(self, provider: Provider, *, slowdown: float) -> None:
        """Call in the event loop, before the provider starts. The scripts' clock runs ``slowdown`` times slower."""
        thread = provider.runtime.redis.thread
        assert thread is not None
        thread.connect = lambda: _CopiedClient(provider.config.redis_url, thread, self)
        self.thread = thread
        self.slowdown = slowdown
        self._loop = asyncio.get_running_loop()
        self._copies: list[tuple[asyncio.Transport, float]] = []

    async def connect(self, server: RedisServer, copies: int, random: Random) -> None:
        for _ in range(copies):
            transport, _ = await self._loop.create_connection(asyncio.Protocol, *server.address)
            self._copies.append((transport, random.uniform(0.0, _MAX_DELAY_S * self.slowdown)))

    def close(self) -> None:
        for transport, _ in self._copies:
            transport.abort()

    def repeat(self, commands: bytes) -> None:
        """Let each copy send these commands. Thread-safe."""
        self._loop.call_soon_threadsafe(self._schedule, commands)

    def _schedule(self, commands: bytes) -> None:
        for number, (transport, delay_s) in enumerate(self._copies, start=1):
            self._loop.call_later(delay_s, self._send, transport, b"%04d" % number, commands)

    def _send(self, transport: asyncio.Transport, suffix: bytes, commands: bytes) -> None:
        if transport.is_closing():
            return

        # The names keep their lengths, which the encoded commands state.
        for name in (self.thread.state.process.encode(), LOCAL_PREFIX):
            commands = commands.replace(name, name[: -len(suffix)] + suffix)
        transport.write(commands)


class _CopiedClient(RedisClient):
    def __init__(self, url: str | None, thread: SyncThread, copies: WorkerCopies) -> None:
        super().__init__(url, None, names=thread.names)
        self._copies = copies
        self._encoder: Any = redis.Connection()  # never connects

    def call(self, calls: Sequence[ScriptCall]) -> list[Any]:
        calls = [(_slowed(script, self._copies.slowdown), keys, arguments) for script, keys, arguments in calls]

        # The worker goes first, because it loads the scripts.
        replies = super().call(calls)
        commands = [("EVALSHA", script.sha, len(keys), *keys, *arguments) for script, keys, arguments in calls]
        self._copies.repeat(b"".join(self._encoder.pack_commands(commands)))
        return replies


@cache
def _slowed(script: Script, slowdown: float) -> Script:
    if slowdown == 1.0:
        return script
    return Script(script.name, _SLOW_TIME % slowdown + script.source.replace("redis.call('TIME')", "slow_time()"))
