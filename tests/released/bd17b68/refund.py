"""A customer uses up its quota, gets one request refunded, and is served again."""

from fastapi import FastAPI
from fastapi.testclient import TestClient

from ezthrottle_provider import Customer, Provider
from ezthrottle_provider.testing import FakeClock
from starlette_ezthrottle import FairQueueMiddleware


async def customer_of(key):
    return Customer("acme")


tiers = {"default": {"quota": "1/hour"}}
provider = Provider(resolve=customer_of, tiers=tiers, namespace="refund", state_dir=".", clock=FakeClock())
app = FastAPI()
app.add_middleware(FairQueueMiddleware, provider=provider)
app.add_api_route("/", lambda: "hello")

with TestClient(app, headers={"x-api-key": "key-of-acme"}) as client:
    assert [200, 429] == [client.get("/").status_code for _ in range(2)]
    provider.credit("acme", 1)
    assert [200, 429] == [client.get("/").status_code for _ in range(2)]
