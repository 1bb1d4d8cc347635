"""A plan is written in calls, which no handler reports, so they count requests. A route has a quota of its own."""

from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient

from ezthrottle_provider.testing import FakeClock
from starlette_ezthrottle import FairQueueMiddleware, policy

app = FastAPI()
clock = FakeClock()
app.add_middleware(FairQueueMiddleware, clock=clock, trust_keys=True, tiers={"default": {"quota": "3 calls/day"}})
app.get("/items")(lambda: ["tea"])
app.get("/report", dependencies=[Depends(policy(quota="1/hour"))])(lambda: "rows")

client = TestClient(app, headers={"x-api-key": "acme"})
for day in (1, 2):
    print(day, "report", [client.get("/report").status_code for _ in range(2)])
    print(day, "items", [client.get("/items").status_code for _ in range(4)])
    clock.advance(86_400)
