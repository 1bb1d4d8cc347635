"""A telephone API sells calls, which one route takes. A customer reads its contacts first."""

from fastapi import FastAPI, Request
from fastapi.testclient import TestClient

from ezthrottle_provider import Customer, take_quota
from starlette_ezthrottle import FairQueueMiddleware


async def customer_of(key):
    return Customer("acme")


app = FastAPI()
app.add_middleware(FairQueueMiddleware, resolve=customer_of, tiers={"default": {"quota": "5 calls/month"}})
app.get("/contacts")(lambda: ["ada"])


@app.post("/dial")
def dial(request: Request):
    take_quota(request, {"calls": 1})


with TestClient(app, headers={"x-api-key": "key"}) as client:
    print("contacts", [client.get("/contacts").status_code for _ in range(5)])
    print("dial", [client.post("/dial").status_code for _ in range(7)])
    print("contacts", client.get("/contacts").status_code)
