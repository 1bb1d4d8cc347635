"""Four customers call the API in ``app.py`` as fast as it allows, and no call is refused.

Start it:   python examples/closed_loop/clients.py [URL]      # the API must be running
Compare:    python examples/closed_loop/clients.py --greedy   # the same without EZThrottle

Every second it prints the responses of each customer, and the number of refused calls. Dora starts after three seconds
and stops after six: meanwhile the others get less.
"""

import asyncio
import sys
import time
from collections import Counter

import httpx

from ezthrottle_provider.httpx import AsyncEZThrottleTransport

URL = "http://127.0.0.1:8000/report"
CUSTOMERS = {  # key, and the seconds at which the customer starts and stops
    "ada": ("bcd1fe48468d0e692f3b83815027160f", 0, 11),
    "ben": ("3e9652d0350cb51e714f7e59bc8304d0", 0, 11),
    "cleo": ("d5b6a77ef47b86b502e447879a203113", 0, 11),
    "dora": ("5d4f14d3c39a166ea0a99672b4c83f3d", 3, 6),
}
AT_ONCE = 16

seen: Counter[str] = Counter()  # responses by customer, and refusals


class Wire(httpx.AsyncHTTPTransport):
    """The usual transport, which counts refusals of the API: EZThrottle would wait, and call again."""

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        response = await super().handle_async_request(request)
        seen["refused"] += response.status_code == 429
        return response


async def customer(name: str, url: str, greedy: bool) -> None:
    key, comes_at, leaves_at = CUSTOMERS[name]
    began = time.monotonic()
    await asyncio.sleep(comes_at)
    transport = Wire() if greedy else AsyncEZThrottleTransport(Wire())  # the only line for EZThrottle

    async def call() -> None:
        while time.monotonic() < began + leaves_at:
            response = await client.get(url)
            seen[name] += response.is_success

    async with httpx.AsyncClient(transport=transport, headers={"x-api-key": key}, timeout=30) as client:
        await asyncio.gather(*(call() for _ in range(AT_ONCE)))


async def watch() -> None:
    for second in range(1, 12):
        await asyncio.sleep(1)
        print(f"{second:3} s", *(f"{name:>8} {seen[name]:3}" for name in (*CUSTOMERS, "refused")), flush=True)
        seen.clear()


async def main(url: str = URL, *, greedy: bool) -> None:
    await asyncio.gather(watch(), *(customer(name, url, greedy) for name in CUSTOMERS))


if __name__ == "__main__":
    arguments = [argument for argument in sys.argv[1:] if argument != "--greedy"]
    asyncio.run(main(*arguments, greedy="--greedy" in sys.argv))
