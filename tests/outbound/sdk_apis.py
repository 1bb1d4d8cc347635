"""Fakes of the OpenAI and Stripe APIs, complete enough for their SDKs.

Each has a token bucket, as the real ones do, and can reject chosen requests regardless of it.

``python -m tests.outbound.sdk_apis URL COUNT RPS [REDIS_URL]`` is a client process. It sends the requests from eight
threads, and prints the status of each response.
"""

import json
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import parse_qsl

import httpx
from aiohttp import web

from ezthrottle_provider.httpx import EZThrottleTransport

__all__ = ["FakeOpenAI", "FakeStripe"]


class _FakeApi(ABC):
    """Serves ``rps`` requests a second, ``burst`` at once. Those numbered ``busy`` get a 429 with Retry-After."""

    def __init__(self, rps: float, burst: int, busy: Collection[int] = ()) -> None:
        self.rps = rps
        self.burst = burst
        self.busy = busy
        self.full_at = 0.0  # when the bucket is full again
        self.arrived: list[float] = []
        self.busy_at: list[float] = []  # the times of the 429s for ``busy``
        self.refused = 0  # the number of 429s from the bucket
        self.served = 0

    async def __call__(self, request: web.Request) -> web.Response:
        now = time.monotonic()
        self.arrived.append(now)
        taken = max(0.0, self.full_at - now) * self.rps
        if len(self.arrived) in self.busy:
            self.busy_at.append(now)
            return self.rate_limited({"Retry-After": "1", **self.limits(0, 1.0)})
        if taken > self.burst - 1:
            self.refused += 1
            return self.rate_limited(self.limits(0, 1 / self.rps))
        self.full_at = max(self.full_at, now) + 1 / self.rps
        self.served += 1
        return self.respond(await request.read(), self.limits(int(self.burst - taken - 1), self.full_at - now))

    def limits(self, remaining: int, reset_s: float) -> dict[str, str]:
        """Return the rate-limit headers."""
        return {}

    @abstractmethod
    def rate_limited(self, headers: dict[str, str]) -> web.Response:
        """Return a 429."""

    @abstractmethod
    def respond(self, body: bytes, headers: dict[str, str]) -> web.Response:
        """Return a successful response."""


class FakeOpenAI(_FakeApi):
    """Chat completions: each response repeats the last message."""

    def limits(self, remaining: int, reset_s: float) -> dict[str, str]:
        return {
            "x-ratelimit-limit-requests": str(self.burst),
            "x-ratelimit-remaining-requests": str(remaining),
            "x-ratelimit-reset-requests": f"{max(1, round(reset_s * 1000))}ms",
            "x-ratelimit-remaining-tokens": "149984",
            "x-ratelimit-reset-tokens": "6ms",
        }

    def rate_limited(self, headers: dict[str, str]) -> web.Response:
        error = {"message": "Rate limit reached", "type": "requests", "param": None, "code": "rate_limit_exceeded"}
        return web.json_response({"error": error}, status=429, headers=headers)

    def respond(self, body: bytes, headers: dict[str, str]) -> web.Response:
        payload = json.loads(body)
        message = {"role": "assistant", "content": payload["messages"][-1]["content"], "refusal": None}
        completion = {
            "id": f"chatcmpl-{self.served}",
            "object": "chat.completion",
            "created": int(time.time()),
            "model": payload["model"],
            "choices": [{"index": 0, "message": message, "logprobs": None, "finish_reason": "stop"}],
            "usage": {"prompt_tokens": 9, "completion_tokens": 9, "total_tokens": 18},
        }
        return web.json_response(completion, headers=headers)


class FakeStripe(_FakeApi):
    """Creates customers from forms."""

    def rate_limited(self, headers: dict[str, str]) -> web.Response:
        error = {"message": "Request rate limit exceeded.", "type": "invalid_request_error", "code": "rate_limit"}
        return web.json_response({"error": error}, status=429, headers=headers)

    def respond(self, body: bytes, headers: dict[str, str]) -> web.Response:
        form = dict(parse_qsl(body.decode()))
        customer = {"id": f"cus_{self.served}", "object": "customer", "livemode": False, **form}
        return web.json_response(customer, headers={"Request-Id": f"req_{self.served}", **headers})


def main(url: str, number: str, rps: str, redis_url: str | None = None) -> None:
    transport = EZThrottleTransport(rps=float(rps), redis_url=redis_url)
    with httpx.Client(transport=transport, timeout=30) as client, ThreadPoolExecutor(8) as pool:
        for status in pool.map(lambda _: client.get(url, headers={"x-api-key": "one"}).status_code, range(int(number))):
            print(status)


if __name__ == "__main__":
    main(*sys.argv[1:])
