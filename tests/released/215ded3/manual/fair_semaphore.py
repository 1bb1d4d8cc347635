"""One customer leaves a reserve of something scarce, and the snapshot says what it holds."""

import asyncio

import httpx
from fastapi import FastAPI

from ezthrottle_provider import Customer, FairSemaphore, Provider
from ezthrottle_provider.testing import FakeClock
from starlette_ezthrottle import FairQueueMiddleware

provider = Provider(resolve=Customer, clock=FakeClock())
gpu = FairSemaphore(4, name="GPU", timeout=30)
rendered = asyncio.Event()
app = FastAPI()
app.add_middleware(FairQueueMiddleware, provider=provider)


@app.get("/render")
async def render():
    async with gpu:
        await rendered.wait()


@app.get("/preview")
async def preview():
    async with gpu:
        return "done"


async def main():
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as client:
        renders = asyncio.gather(*(client.get("/render", headers={"x-api-key": "ben"}) for _ in range(4)))
        while not any(pool.waiting for pool in provider.snapshot().app_pools):  # noqa: ASYNC110
            await asyncio.sleep(0.01)

        [pool] = provider.snapshot().app_pools
        print(pool.name, pool.size, [(one.customer, one.route, one.held, one.waiting) for one in pool.holders])
        print((await client.get("/preview", headers={"x-api-key": "anna"})).json())
        rendered.set()
        print([response.status_code for response in await renders])


asyncio.run(main())
