"""A transport starts several requests at once under a limit that it has not used."""

import httpx

from ezthrottle_provider.httpx import EZThrottleTransport

api = httpx.MockTransport(lambda request: httpx.Response(200))
transport = EZThrottleTransport(api, rps=0.1, burst=5, max_wait=5)
with httpx.Client(transport=transport) as client:
    print([client.get("https://api.example.com/items").status_code for _ in range(4)])
