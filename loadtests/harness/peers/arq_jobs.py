"""The GET as a job of arq."""

import asyncio
from typing import Any

import aiohttp
from arq import Worker, create_pool, func
from arq.connections import RedisSettings

__all__ = ["Peer"]


class Peer:
    """A queue in the Redis at ``place``."""

    def __init__(self, url: str, place: str) -> None:
        self._url = url
        self._settings = RedisSettings.from_dsn(place)

    def work(self) -> None:
        """Do jobs until killed."""

        async def get(context: dict[str, Any], number: int) -> str:
            async with context["session"].get(self._url) as answer:
                return (await answer.read()).decode()

        async def begin(context: dict[str, Any]) -> None:
            context["session"] = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))

        async def run() -> None:
            await Worker(
                [func(get, name="get")],
                redis_settings=self._settings,
                on_startup=begin,
                max_jobs=100,
                queue_read_limit=200,
                poll_delay=0.01,
                log_results=False,
            ).async_run()

        asyncio.run(run())

    async def open(self) -> None:
        """Connect."""
        self._pool = await create_pool(self._settings)

    async def put(self, number: int) -> None:
        """Accept a job."""
        await self._pool.enqueue_job("get", number)

    async def kept(self) -> int:
        """Return how many results there are, once nothing waits."""
        if await self._pool.zcard("arq:queue"):
            return 0
        return len(await self._pool.keys("arq:result:*"))
