"""A customer with a name and a moving quota of its own; the handler asks whom it serves, and Prometheus scrapes."""

from fastapi import FastAPI, Request
from fastapi.testclient import TestClient

from ezthrottle_provider import Customer, Provider, get_customer, set_customer_async
from ezthrottle_provider.metrics import MetricsApp
from ezthrottle_provider.testing import FakeClock
from starlette_ezthrottle import FairQueueMiddleware

tiers = {"default": {"quota": "1/minute", "strategy": "moving-window"}}
provider = Provider(identify="cookie:sid", tiers=tiers, namespace="windows", state_dir=".", clock=FakeClock())
app = FastAPI()
app.add_middleware(FairQueueMiddleware, provider=provider)
app.add_route("/metrics", MetricsApp(provider))


@app.get("/")
async def hello(request: Request):
    await set_customer_async(request, Customer("acme", name="Acme Inc.", quota="2 per 30 seconds"))
    return get_customer(request)


with TestClient(app, cookies={"sid": "the-session-of-acme"}) as client:
    assert [200, 200, 429] == [client.get("/").status_code for _ in range(3)]
    provider.reset_quotas()
    assert "id:acme" == client.get("/").json()
    assert "ezthrottle_inbound_within_share_wait_seconds" in client.get("/metrics").text
