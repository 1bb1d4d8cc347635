"""One way to make a call with each kind of client that client mode supports."""

import asyncio
from collections.abc import Callable
from typing import Any, Final
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import aiohttp
import httpx
import requests

from ezthrottle_provider import Throttle
from ezthrottle_provider.aiohttp import EZThrottleMiddleware
from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.requests import EZThrottleAdapter

__all__ = ["KEY", "KINDS", "TOO_LATE", "caller"]

KINDS: Final = ("httpx", "async httpx", "requests", "aiohttp", "block")
KEY: Final = {"Authorization": "Bearer one-key-for-all"}
TOO_LATE: Final = (httpx.PoolTimeout, requests.ConnectTimeout, TimeoutError)
"""What the clients raise for a request that cannot start in time."""


def caller(kind: str, **options: Any) -> Callable[[str], Any]:
    """Return a function that gets a URL, reads the whole body, and returns the client's response. It closes nothing."""
    if kind == "httpx":
        client = httpx.Client(transport=EZThrottleTransport(**options))
        return lambda url: client.get(url, headers={**KEY, "Connection": "close"})
    if kind == "requests":
        session = requests.Session()
        session.mount("http://", EZThrottleAdapter(**options))
        return lambda url: session.get(url, headers={**KEY, "Connection": "close"})
    if kind == "block":
        return _block_caller(Throttle(**options))

    async def with_httpx(url: str) -> httpx.Response:
        async with httpx.AsyncClient(transport=AsyncEZThrottleTransport(**options)) as client:
            return await client.get(url, headers=KEY)

    async def with_aiohttp(url: str) -> aiohttp.ClientResponse:
        async with aiohttp.ClientSession(middlewares=[EZThrottleMiddleware(**options)]) as session:
            response = await session.get(url, headers=KEY)
            await response.read()
            return response

    get = {"async httpx": with_httpx, "aiohttp": with_aiohttp}[kind]
    return lambda url: asyncio.run(get(url))


def _block_caller(throttle: Throttle) -> Callable[[str], Any]:
    opener = build_opener(ProxyHandler({}))

    def get(url: str) -> Any:
        turn = throttle.turn(url, key="one-key-for-all", method="GET")
        while True:
            with turn:
                try:
                    response = opener.open(Request(url, headers=KEY))
                except HTTPError as error:
                    response = error
                with response:
                    turn.report(response.status, response.headers)
                    response.read()
            if not turn.should_retry:
                return response

    return get
