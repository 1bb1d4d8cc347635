"""The GET as a job of taskiq, with its fastest broker (a list: what is under way when a worker dies is lost)."""

import asyncio

import aiohttp
from redis.asyncio import Redis
from taskiq.api import run_receiver_task
from taskiq_redis import ListQueueBroker, RedisAsyncResultBackend

__all__ = ["Peer"]


class Peer:
    """A broker and its results in the Redis at ``place``."""

    def __init__(self, url: str, place: str) -> None:
        self._redis = Redis.from_url(place)
        self._broker = ListQueueBroker(place).with_result_backend(RedisAsyncResultBackend(place, result_ex_time=3600))

        async def get(number: int) -> str:
            async with self._session.get(url) as answer:
                return (await answer.read()).decode()

        self._get = self._broker.register_task(get, task_name="get")

    def work(self) -> None:
        """Do jobs until killed."""

        async def run() -> None:
            self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))
            await run_receiver_task(self._broker, max_async_tasks=100, max_prefetch=100, run_startup=True)

        asyncio.run(run())

    async def open(self) -> None:
        """Connect."""
        await self._broker.startup()

    async def put(self, number: int) -> None:
        """Accept a job."""
        await self._get.kiq(number)

    async def kept(self) -> int:
        """Return how many results there are, once nothing waits."""
        return 0 if await self._redis.exists("taskiq") else await self._redis.dbsize()
