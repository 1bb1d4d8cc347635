"""A ``Throttle`` runs a function again after a 429, and after a 503 only if its method is safe to repeat."""

import asyncio

import httpx

from ezthrottle_provider import Throttle

throttle = Throttle(rps=100)


def api(*statuses):
    responses = (httpx.Response(status, headers={"Retry-After": "0"}) for status in statuses)
    return lambda: next(responses)


print("call, after a 429:", throttle.call("one.example.com", api(429, 200), key="my-key").status_code)
print("call, after a 503:", throttle.call("two.example.com", api(503, 200), key="my-key").status_code)

report = throttle.wrap("three.example.com", key="my-key", method="GET")(api(503, 200))
print("wrap with GET, after a 503:", report().status_code)


class BusyError(Exception):
    pass


outcomes = [BusyError(), "the report"]


async def fetch():
    outcome = outcomes.pop(0)
    if isinstance(outcome, BusyError):
        raise outcome
    return outcome


def read(outcome):
    return (429, {"Retry-After": 0}, b"") if isinstance(outcome, BusyError) else None


print("call_async with read:", asyncio.run(throttle.call_async("four.example.com", fetch, read=read)))
