"""The GET as a job of saq."""

import asyncio
from typing import Any

import aiohttp
import saq

__all__ = ["Peer"]


class Peer:
    """A queue in the Redis at ``place``."""

    def __init__(self, url: str, place: str) -> None:
        self._url = url
        self._queue = saq.Queue.from_url(place, max_concurrent_ops=100)

    def work(self) -> None:
        """Do jobs until killed."""

        async def get(context: dict[str, Any], *, number: int) -> str:
            async with context["session"].get(self._url) as answer:
                return (await answer.read()).decode()

        async def begin(context: dict[str, Any]) -> None:
            context["session"] = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))

        async def run() -> None:
            functions = [("get", get)]
            await saq.Worker(self._queue, functions, concurrency=100, dequeue_timeout=1, startup=begin).start()

        asyncio.run(run())

    async def open(self) -> None:
        """Connect."""
        await self._queue.connect()

    async def put(self, number: int) -> None:
        """Accept a job."""
        await self._queue.enqueue("get", number=number)

    async def kept(self) -> int:
        """Return how many results there are, once nothing waits."""
        if await self._queue.count("incomplete"):
            return 0
        return len(await self._queue.redis.keys("saq:job:*"))
