"""Token budgets: 50 threads in 5 processes share one key of a language model API, use its budget, and are not rejected.

They call through the vendors' SDKs, with our transport and one Redis. The sizes of the calls follow the quantiles of
the Azure LLM inference trace of 2023. Each case has its own API, and all cases run at the same time.

* OpenAI's limits on requests and tokens: plain; with prompts that count 1.5 times the estimate; with another program
  that uses 20 % of the tokens; with streamed responses.
* Anthropic's limits, with ``max_tokens = 4096``: where output tokens are the tighter budget; where input tokens are,
  and 95 % of each prompt is read from the cache.

The control is OpenAI's SDK with nothing but its own retries.

    python -m loadtests.bench_tokens [--seconds 180] [--cases streams]
"""

import logging
import math
import multiprocessing
import random
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import pairwise
from multiprocessing.connection import Connection
from typing import Any, Final

import anthropic
import openai

from ezthrottle_provider.httpx import EZThrottleTransport
from loadtests.harness.reports import Report
from loadtests.harness.runner import run
from loadtests.harness.token_api import TokenAPI
from testsupport.redis_servers import redis_server

__all__ = ["FULL", "Plan", "measure"]

_PROCESSES = 5
_THREADS = 10
_REQUESTS_PER_MINUTE: Final = 2_000
_CONTROL_S: Final = 5.0
_QUANTILES: Final = (0.0, 0.1, 0.5, 0.9, 0.99, 1.0)
_PROMPT_TOKENS: Final = (50, 207, 1_020, 2_735, 4_142, 5_000)
_OUTPUT_TOKENS: Final = (20, 54, 129, 424, 601, 800)
# 19 times as long as the usual question of that case.
_CACHED_PROMPT: Final = {"type": "text", "text": "x" * 4 * 19 * 330, "cache_control": {"type": "ephemeral"}}


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """The options of ``TokenAPI``, how it is called, and the limits. With ``output`` it has Anthropic's rules."""

    api: dict[str, float] = field(default_factory=dict)
    is_streamed: bool = False
    is_cached: bool = False
    has_transport: bool = True
    min_used: float = 0.9
    max_rejected: float = 0.005


_CASES: Final = {
    "plain": Case(min_used=0.97, max_rejected=0.0),
    "low estimates": Case(api={"guess": 1.5}),
    "another program": Case(api={"others": 0.2}),
    "streams": Case(is_streamed=True),
    "Anthropic": Case(api={"output": 120_000}, min_used=0.95),
    "Anthropic, cached": Case(api={"output": 400_000, "tokens": 300_000}, is_cached=True, min_used=0.95),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Which cases to run, and for how long."""

    cases: tuple[str, ...] = field(metadata={"choices": list(_CASES)})
    seconds: float


FULL = Plan(cases=tuple(_CASES), seconds=120.0)  # in a shorter run the start counts for too much


def measure(plan: Plan) -> Report:
    """Run the cases, and then the control, which takes much CPU."""
    report = Report("Calls", "Case", "Served", "Rejected with 429", "Failed")
    logging.disable(logging.WARNING)  # the transport warns that calls wait, as they are meant to
    results = _run([_CASES[name] for name in plan.cases], plan.seconds)
    [(control, control_failed)] = _run([Case(has_transport=False)], _CONTROL_S)
    for name, (api, failed) in zip(plan.cases, results, strict=True):
        case = _CASES[name]
        control_share = _rejected_share(control) if name == "plain" else None
        report.row(name, api.served, api.refused, failed)
        report.at_least(f"{name}: share of the budget used", api.used, case.min_used)
        report.at_most(f"{name}: share rejected", _rejected_share(api), case.max_rejected, control=control_share)
        report.at_most(f"{name}: failed calls", failed, 0)
    report.row("control", control.served, control.refused, control_failed)
    return report


def _rejected_share(api: TokenAPI) -> float:
    return api.refused / (api.served + api.refused)


def _run(cases: Iterable[Case], seconds: float) -> list[tuple[TokenAPI, int]]:
    """Return the API of each case, and the number of failed calls."""
    context = multiprocessing.get_context("fork")  # importing the SDKs anew would take seconds in each process
    with ExitStack() as stack:
        pipes: list[tuple[Case, list[Connection]]] = [(case, []) for case in cases]
        for case, ends in pipes:  # before any server, whose pipes they would inherit
            for seed in range(_PROCESSES):
                ours, theirs = context.Pipe()
                context.Process(target=_work, args=(case, seed, seconds, theirs), daemon=True).start()
                theirs.close()
                ends.append(ours)
        apis = []
        for case, ends in pipes:
            redis = stack.enter_context(redis_server(own=True))
            apis.append(
                stack.enter_context(TokenAPI(requests=_REQUESTS_PER_MINUTE, **{"tokens": 1_200_000, **case.api}))
            )
            for end in ends:
                end.send((apis[-1].url, redis.url))
        return [(api, sum(end.recv() for end in ends)) for api, (_, ends) in zip(apis, pipes, strict=True)]


def _work(case: Case, seed: int, seconds: float, pipe: Connection) -> None:
    """Receive the URLs of the API and of Redis, call from many threads, and send the number of failed calls."""
    call = _make_caller(case, *pipe.recv())
    until = time.monotonic() + seconds

    def count_failures(thread: int) -> int:
        rng = random.Random(f"{seed} {thread}")
        failures = 0
        while time.monotonic() < until:
            prompt_tokens = _draw(rng, _PROMPT_TOKENS)
            output_tokens = _draw(rng, _OUTPUT_TOKENS)
            text = f"answer:{output_tokens} ".ljust(prompt_tokens if case.is_cached else 4 * prompt_tokens, "x")
            try:
                call([{"role": "user", "content": text}], output_tokens)
            except openai.OpenAIError, anthropic.AnthropicError:
                failures += 1
        return failures

    with ThreadPoolExecutor(_THREADS) as threads:
        pipe.send(sum(threads.map(count_failures, range(_THREADS))))


def _make_caller(case: Case, url: str, redis_url: str) -> Callable[[Any, int], object]:
    """Return a function that sends messages, and reads the response of this many tokens to its end."""
    transport = EZThrottleTransport(answer_429=True, redis_url=redis_url) if case.has_transport else None
    if "output" in case.api:
        http_client = anthropic.DefaultHttpxClient(transport=transport)
        claude = anthropic.Anthropic(api_key="sk-1", base_url=url, timeout=120, http_client=http_client)
        system = [_CACHED_PROMPT] if case.is_cached else []
        return lambda messages, _: claude.messages.create(
            model="claude", messages=messages, system=system, max_tokens=4096
        )
    http_client = openai.DefaultHttpxClient(transport=transport)
    chat = openai.OpenAI(api_key="sk-1", base_url=f"{url}/v1", timeout=120, http_client=http_client).chat.completions
    return lambda messages, tokens: list(
        chat.create(model="gpt-4o", messages=messages, max_tokens=tokens, stream=case.is_streamed)
    )


def _draw(rng: random.Random, sizes: Sequence[int]) -> int:
    """Return a size between the quantiles, interpolated on a logarithmic scale."""
    quantile = rng.random()
    for (low, high), (first, last) in zip(pairwise(_QUANTILES), pairwise(sizes), strict=True):
        if quantile <= high:
            return round(first * math.pow(last / first, (quantile - low) / (high - low)))
    return sizes[-1]


if __name__ == "__main__":
    run(measure, FULL)
