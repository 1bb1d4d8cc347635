"""Fifty workers in five processes keep to one key's budget of tokens and requests: nobody is refused, little is unused.

The API has OpenAI's rules for both limits (``harness/token_api``). The calls have the sizes of real conversations (the
quantiles of the Azure LLM inference trace of 2023), and go through the SDK of OpenAI with our transport and one Redis.

* **plain**: no answer is a 429, no call fails, and 97 % of the tighter budget are used.
* Three rough ones: the API counts a prompt half as large again as anybody would; another program uses 20 % of the
  tokens unseen; the answers are streams. At most 0.5 % of the answers are a 429, and 90 % are used.
* Two with Anthropic's rules and its SDK, where every call has a ``max_tokens`` of 4,096: the tokens of answers are the
  tighter budget; or those of prompts, 95 % of which are read from the cache. At most 0.5 % are a 429; 95 % are used.
* **token buckets**: the SDK behind two token buckets of `steindamm` in Redis, which know both limits and the most that
  a call may cost; as a comparison.
* **alone**: the SDK with its own retries, as the control: it has to be refused.

    python -m loadtests.bench_tokens [--seconds 180]
"""

from __future__ import annotations

import json
import math
import random
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from itertools import pairwise

from ezthrottle_provider.testing import redis_server
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from loadtests.harness.token_api import TokenAPI

__all__ = ["FULL", "Plan", "measure"]

_PROCESSES, _THREADS = 5, 10
_TOKENS, _REQUESTS = 1_200_000, 2_000  # a minute
# Tokens of prompts and answers, at 0, 10, 50, 90, 99 and 100 %.
_PROMPTS = (50, 207, 1_020, 2_735, 4_142, 5_000)
_ANSWERS = (20, 54, 129, 424, 601, 800)
_PARTS = (0.0, 0.1, 0.5, 0.9, 0.99, 1.0)
_RUNS = {
    "plain": {},
    "estimates off by half": {"guess": 1.5},
    "another program": {"others": 0.2},
    "streams": {"stream": 1.0},
    "Anthropic": {"output": 120_000},
    "Anthropic, cached": {"output": 400_000, "cached": 1.0},
    "token buckets": {"buckets": 1.0},
    "alone": {"alone": 1.0},
}
_WORKER = "import json, sys; from loadtests.bench_tokens import _worker; _worker(json.loads(sys.argv[1]))"


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How long each run takes, and which to make."""

    seconds: float
    only: tuple[str, ...] = field(metadata={"choices": list(_RUNS)})


FULL = Plan(seconds=180.0, only=tuple(_RUNS))


def measure(plan: Plan) -> Report:
    """Make the runs, one after another."""
    report = Report("One key's budget of tokens", "run", "used", "served", "429", "of all", "failed")
    for name in plan.only:
        found = _run(_RUNS[name], plan.seconds)
        part = found["refused"] / max(1.0, found["served"] + found["refused"])
        report.row(name, f"{found['used']:.1%}", found["served"], found["refused"], f"{part:.2%}", found["failed"])
        report.figure(name, found)
        if name == "alone":
            report.above("control, alone: refused", found["refused"], 0)
        elif name != "token buckets":
            plain = name == "plain"
            report.at_most(f"{name}: part refused", part, 0.0 if plain else 0.005)
            report.at_most(f"{name}: failed", found["failed"], 0)
            report.at_least(f"{name}: used", found["used"], 0.97 if plain else 0.95 if "output" in _RUNS[name] else 0.9)
    return report


def _run(options: dict[str, float], seconds: float) -> dict[str, float]:
    options = dict(options)
    stream, alone, buckets, cached = (options.pop(name, 0.0) for name in ("stream", "alone", "buckets", "cached"))
    tokens = _TOKENS / 4 if cached else _TOKENS
    with redis_server() as server, TokenAPI(requests=_REQUESTS, tokens=tokens, **options) as api:
        orders = [
            {
                "url": api.url,
                "redis": "" if alone else server.url,
                "stream": stream,
                "buckets": buckets,
                "anthropic": "output" in options,
                "cached": cached,
                "seconds": seconds,
                "seed": seed,
            }
            for seed in range(_PROCESSES)
        ]
        workers = [
            subprocess.Popen([sys.executable, "-c", _WORKER, json.dumps(order)], stdout=subprocess.PIPE, text=True)
            for order in orders
        ]
        failed = sum(int(worker.communicate()[0]) for worker in workers)
    return {"used": api.used, "served": api.served, "refused": api.refused, "failed": failed}


def _worker(order: dict[str, object]) -> None:
    """Call from ten threads until the time is over; print how many calls have failed."""
    import anthropic
    import openai
    from redis import Redis
    from steindamm import SyncRedisTokenBucket

    from ezthrottle_provider.httpx import EZThrottleTransport

    redis = Redis.from_url(str(order["redis"])) if order["redis"] else None
    client = openai.OpenAI(api_key="sk-1", base_url=f"{order['url']}/v1", timeout=120)
    if order["redis"] and not order["buckets"]:
        transport = EZThrottleTransport(answer_429=True, redis_url=str(order["redis"]))
        client = client.with_options(http_client=openai.DefaultHttpxClient(transport=transport))
    claude = anthropic.Anthropic(api_key="sk-1", base_url=str(order["url"]), timeout=120)
    if order["anthropic"]:
        claude = claude.with_options(http_client=anthropic.DefaultHttpxClient(transport=transport))
    # Nineteen times as long as the usual question there.
    system = [{"type": "text", "text": "x" * 4 * 19 * 330, "cache_control": {"type": "ephemeral"}}] * bool(
        order["cached"]
    )
    over = time.monotonic() + float(str(order["seconds"]))
    failed, lock = 0, threading.Lock()

    def turn(cost: float) -> AbstractContextManager[object]:
        """Return what a call waits for beside the SDK."""
        turns = ExitStack()
        if order["buckets"]:
            for name, amount, units in (("requests", _REQUESTS, 1.0), ("tokens", _TOKENS, cost)):
                limits = {"capacity": amount, "refill_amount": amount / 600, "refill_frequency": 0.1}
                bucket = SyncRedisTokenBucket(
                    connection=redis,
                    name=name,
                    initial_tokens=amount * 0.05,
                    tokens_to_consume=units,
                    max_sleep=0,
                    **limits,
                )
                turns.enter_context(bucket)
        return turns

    def work(number: int) -> None:
        nonlocal failed
        chance = random.Random(f"{order['seed']} {number}")
        while time.monotonic() < over:
            prompt, answer = _draw(chance, _PROMPTS), _draw(chance, _ANSWERS)
            text = f"answer:{answer} ".ljust(prompt if system else 4 * prompt, "x")
            asked = [{"role": "user", "content": text}]
            try:
                if order["anthropic"]:
                    claude.messages.create(model="claude", messages=asked, system=system, max_tokens=4_096)
                    continue
                with turn(prompt + answer):
                    found = client.chat.completions.create(
                        model="gpt-4o", messages=asked, max_tokens=answer, stream=bool(order["stream"])
                    )
                if order["stream"]:
                    for _ in found:
                        pass
            except (openai.OpenAIError, anthropic.AnthropicError):
                with lock:
                    failed += 1

    with ThreadPoolExecutor(_THREADS) as threads:
        list(threads.map(work, range(_THREADS)))
    print(failed)


def _draw(chance: random.Random, sizes: Sequence[int]) -> int:
    """Return a size between the quantiles, on a logarithmic scale."""
    part = chance.random()
    for (low, high), (first, last) in zip(pairwise(_PARTS), pairwise(sizes), strict=True):
        if part <= high:
            return round(math.exp(math.log(first) + (part - low) / (high - low) * math.log(last / first)))
    return sizes[-1]


if __name__ == "__main__":
    run(measure, FULL)
