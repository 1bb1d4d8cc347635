"""The shop of the provider guide, as two apps that share a Redis."""

import os
from pathlib import Path

from fastapi import Depends, FastAPI, Header, HTTPException
from fastapi.testclient import TestClient

from ezthrottle_provider import Customer
from ezthrottle_provider.testing import redis_server
from starlette_ezthrottle import FairQueueMiddleware

Path("ezthrottle.toml").write_text("""
[inbound]
identify = "header:x-api-key"
resolve = "__main__:customer_of"
max_concurrent = 16
max_wait = 10
redis_url = "env:REDIS_URL"
namespace = "shop"
secret = "env:EZTHROTTLE_SECRET"
headers = ["ezthrottle", "ratelimit"]

[inbound.tiers.free]
weight = 1
quota = "1000/day"

[inbound.tiers.pro]
weight = 4
rps = 50
quota = "1000000/month"

[inbound.tiers.unverified]
quota = "60/minute"

[[inbound.routes]]
path = "/export"
cost = 5
quota = "2/minute"
strategy = "moving-window"
""")
ACCOUNTS = {"key-of-anna": Customer("anna", tier="pro"), "key-of-ben": Customer("ben", tier="free")}


def customer_of(key):
    return ACCOUNTS.get(key)


def authenticate(x_api_key: str = Header("")):
    if customer_of(x_api_key) is None:
        raise HTTPException(401)


def worker():
    app = FastAPI(dependencies=[Depends(authenticate)])
    app.add_middleware(FairQueueMiddleware, config="ezthrottle.toml")
    app.get("/items")(lambda: ["tea", "coffee"])
    app.get("/export")(lambda: {"rows": 2})
    return TestClient(app)


with redis_server() as server:
    os.environ.update(REDIS_URL=server.url + "?socket_timeout=1", EZTHROTTLE_SECRET="s" * 32)
    with worker() as first, worker() as second:
        for key in ("key-of-ben", "guessed"):
            response = first.get("/items", headers={"x-api-key": key})
            remaining = response.headers["ratelimit"].partition(";t=")[0]
            print(key, response.status_code, response.headers["ratelimit-policy"], remaining)
        for client in (first, second, first):
            response = client.get("/export", headers={"x-api-key": "key-of-anna"})
            print("export", response.status_code, "retry-after" in response.headers)
