"""An API of language models with OpenAI's rules, in a process of its own: requests a minute and tokens a minute.

    with TokenAPI(requests=600, tokens=1_000_000) as api:
        ...  # POST api.url + "/v1/chat/completions"
    api.served, api.refused, api.tokens

Each limit is a bucket that fills all the time. A call takes its prompt and ``max_tokens`` when it arrives, and is
refused where that is not there. The prompt has a token for every four characters; the answer has as many as the text
``answer:N`` in it says, and takes a while. ``guess`` multiplies the API's own count of a prompt, ``others`` is the part
of the tokens that another program uses all the time.

With ``output`` tokens a minute it has Anthropic's rules, at ``/v1/messages``: ``tokens`` are those of prompts, without
a ``system`` text that it has seen before, and what the model says counts instead of ``max_tokens``.
"""

import asyncio
import json
import random
import re
import sys
import time
from datetime import UTC, datetime, timedelta
from math import ceil
from typing import Any

from aiohttp import web

from .api_process import ApiProcess

__all__ = ["TokenAPI"]

_ANSWER = re.compile(r"answer:(\d+)")
_S_PER_TOKEN = 0.002
_FIRST = 0.05


class TokenAPI(ApiProcess):
    """Starts the API and, when the block ends, asks it what it saw."""

    def __init__(
        self, *, requests: float, tokens: float, guess: float = 1.0, others: float = 0.0, output: float = 0.0
    ) -> None:
        super().__init__(requests=requests, tokens=tokens, guess=guess, others=others, output=output)
        self.served = self.refused = 0
        self.used = 0.0  # of the tighter budget


class _Bucket:
    def __init__(self, amount: float) -> None:
        self.amount = amount
        self.left = amount * _FIRST  # others have used the rest just now
        self.at = time.monotonic()

    def fill(self, now: float) -> None:
        self.left = min(self.amount, self.left + (now - self.at) * self.amount / 60)
        self.at = now


class _Model:
    def __init__(self, requests: float, tokens: float, guess: float, others: float) -> None:
        self.buckets = {"requests": _Bucket(requests), "tokens": _Bucket(tokens)}
        self.guess = guess
        self.others = others
        self.served = self.refused = 0
        self.taken = {"requests": 0.0, "tokens": 0.0}
        self.began = self.last = time.monotonic()

    async def answer(self, request: web.Request) -> web.StreamResponse:
        payload = await request.json()
        text = "".join(message["content"] for message in payload["messages"])
        prompt = len(text) / 4 * self.guess
        found = _ANSWER.search(text)
        says = min(int(found[1]) if found else 100, payload["max_tokens"])
        cost = {"requests": 1.0, "tokens": prompt + payload["max_tokens"]}
        self.last = now = time.monotonic()
        for bucket in self.buckets.values():
            bucket.fill(now)
        fits = all(bucket.left >= cost[unit] for unit, bucket in self.buckets.items())
        if fits:
            self.served += 1
            for unit, bucket in self.buckets.items():
                bucket.left -= cost[unit]
                self.taken[unit] += cost[unit]
        headers = {}
        for unit, bucket in self.buckets.items():
            headers[f"x-ratelimit-limit-{unit}"] = f"{bucket.amount:.0f}"
            headers[f"x-ratelimit-remaining-{unit}"] = f"{bucket.left:.0f}"
            headers[f"x-ratelimit-reset-{unit}"] = f"{(bucket.amount - bucket.left) * 60_000 / bucket.amount:.0f}ms"
        if not fits:
            self.refused += 1
            missing_s = max((cost[unit] - one.left) * 60 / one.amount for unit, one in self.buckets.items())
            error = {"message": "Rate limit reached", "type": "tokens", "code": "rate_limit_exceeded"}
            return web.json_response(
                {"error": error}, status=429, headers=headers | {"retry-after": f"{missing_s:.3f}"}
            )
        usage = {"prompt_tokens": round(prompt), "completion_tokens": says, "total_tokens": round(prompt) + says}
        head = {"id": "x", "created": int(time.time()), "model": payload["model"]}
        if payload.get("stream"):
            return await self._stream(request, headers, head, usage, says)
        await asyncio.sleep(says * _S_PER_TOKEN)
        choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "ok"}}
        return web.json_response(
            {**head, "object": "chat.completion", "choices": [choice], "usage": usage}, headers=headers
        )

    async def _stream(
        self, request: web.Request, headers: dict[str, str], head: dict[str, Any], usage: dict[str, int], says: int
    ) -> web.StreamResponse:
        response = web.StreamResponse(headers={**headers, "Content-Type": "text/event-stream"})
        await response.prepare(request)
        head = {**head, "object": "chat.completion.chunk"}
        for _ in range(5):
            await asyncio.sleep(says * _S_PER_TOKEN / 5)
            choice = {"index": 0, "delta": {"content": "word "}, "finish_reason": None}
            await response.write(f"data: {json.dumps({**head, 'choices': [choice], 'usage': None})}\n\n".encode())
        await response.write(f"data: {json.dumps({**head, 'choices': [], 'usage': usage})}\n\n".encode())
        await response.write(b"data: [DONE]\n\n")
        return response

    async def others_call(self) -> None:
        """Use a part of the tokens unseen."""
        chance = random.Random(1)
        while self.others:
            bucket = self.buckets["tokens"]
            calls_s = chance.expovariate(1.0) * 0.5
            await asyncio.sleep(calls_s)
            bucket.fill(time.monotonic())
            cost = min(bucket.left, 0.5 * self.others * bucket.amount / 60)
            bucket.left -= cost

    def report(self) -> dict[str, Any]:
        """Return what was seen: how much of the tighter budget was used, beside what others took of it."""
        flowed = (self.last - self.began) / 60 + _FIRST
        free = dict.fromkeys(self.buckets, 1.0) | {"tokens": 1.0 - self.others}
        used = max(self.taken[unit] / (bucket.amount * flowed * free[unit]) for unit, bucket in self.buckets.items())
        return {"served": self.served, "refused": self.refused, "used": used}


class _ByUse(_Model):
    """Anthropic's rules. A call needs room for its prompt, and some for answers; what it says counts as it is said."""

    def __init__(self, requests: float, tokens: float, output: float) -> None:
        super().__init__(requests, tokens, 1.0, 0.0)
        self.buckets = {
            "requests": _Bucket(requests),
            "input-tokens": _Bucket(tokens),
            "output-tokens": _Bucket(output),
        }
        self.taken = dict.fromkeys(self.buckets, 0.0)
        self._cache: set[str] = set()

    async def answer(self, request: web.Request) -> web.StreamResponse:
        payload = await request.json()
        text = "".join(message["content"] for message in payload["messages"])
        system = "".join(part["text"] for part in payload.get("system", ()))
        found = _ANSWER.search(text)
        says = min(int(found[1]) if found else 100, payload["max_tokens"])
        cached = "cache_read_input_tokens" if system in self._cache else "cache_creation_input_tokens"
        usage = {"input_tokens": len(text) // 4, cached: len(system) // 4, "output_tokens": says}
        needs = {"requests": 1.0, "input-tokens": usage["input_tokens"] + usage.get("cache_creation_input_tokens", 0)}
        self._take({})
        self.last = time.monotonic()
        missing_s = max((needs.get(unit, 1.0) - one.left) * 60 / one.amount for unit, one in self.buckets.items())
        if missing_s > 0.0:
            self.refused += 1
            headers = self._headers() | {"retry-after": str(ceil(missing_s))}
            return web.json_response(
                {"type": "error", "error": {"type": "rate_limit_error"}}, status=429, headers=headers
            )
        self.served += 1
        self._cache.add(system)
        self._take(needs)
        for _ in range(5):
            await asyncio.sleep(says * _S_PER_TOKEN / 5)
            self._take({"output-tokens": says / 5})
        message = {"id": "x", "type": "message", "role": "assistant", "model": payload["model"], "usage": usage}
        return web.json_response({**message, "content": [{"type": "text", "text": "ok"}]}, headers=self._headers())

    def _take(self, cost: dict[str, float]) -> None:
        for unit, bucket in self.buckets.items():
            bucket.fill(time.monotonic())
            bucket.left -= cost.get(unit, 0.0)
            self.taken[unit] += cost.get(unit, 0.0)

    def _headers(self) -> dict[str, str]:
        headers = {}
        for unit, one in self.buckets.items():
            full = datetime.now(UTC) + timedelta(seconds=ceil((one.amount - one.left) * 60 / one.amount))
            left = max(0.0, one.left if unit == "requests" else round(one.left, -3))  # as its documentation says
            announced = {
                "limit": f"{one.amount:.0f}",
                "remaining": f"{left:.0f}",
                "reset": f"{full:%Y-%m-%dT%H:%M:%SZ}",
            }
            headers |= {f"anthropic-ratelimit-{unit}-{name}": value for name, value in announced.items()}
        return headers


async def _main(order: dict[str, float]) -> None:
    output = order.pop("output")
    model = _ByUse(order["requests"], order["tokens"], output) if output else _Model(**order)
    app = web.Application(client_max_size=2**24)
    app.router.add_post("/v1/messages" if output else "/v1/chat/completions", model.answer)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    others = asyncio.create_task(model.others_call())
    print(runner.addresses[0][1], flush=True)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read, 1)
    others.cancel()
    print(json.dumps(model.report()))


if __name__ == "__main__":
    asyncio.run(_main(json.loads(sys.argv[1])))
