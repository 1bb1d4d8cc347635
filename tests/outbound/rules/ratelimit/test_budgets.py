"""Budgets in tokens and other units: cost estimates, reservations, and the remainders that an API reports."""

import asyncio
import json
import random
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from aiohttp import web
from hypothesis import given, settings
from hypothesis import strategies as st

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.config.outbound import DestinationEntry, OutboundConfig
from ezthrottle_provider.errors import ConfigError, OverBudgetError
from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.outbound.http.token_usage import UsageReader
from ezthrottle_provider.outbound.limiter.messages import (
    RemainingReport,
    RequestCost,
    SharedBudget,
    budget_call,
    parse_verdicts,
)
from ezthrottle_provider.outbound.rules.ratelimit.budgets import BudgetAmount, BudgetReservation, Budgets, Remaining
from ezthrottle_provider.outbound.rules.ratelimit.headers import parse_rate_limit_headers
from ezthrottle_provider.outbound.rules.ratelimit.llm_tokens import Estimator, cost_of_usage
from ezthrottle_provider.outbound.rules.settings import Settings
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from testsupport.helpers import until
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import stores
from testsupport.redis_servers import RedisServer

MINUTE = BudgetAmount("tokens", 60_000, 60.0)  # 1,000 a second


def reported_budgets(*quotas: BudgetAmount) -> Budgets:
    """Return full budgets, as reported by an API."""
    budgets = Budgets()
    budgets.learn(0.0, [Remaining(quota.unit, quota.amount, quota) for quota in quotas])
    return budgets


def test_reservation_waits_for_the_bucket_to_refill() -> None:
    budgets = reported_budgets(MINUTE)
    assert budgets.reserve(0.0, {"tokens": 55_000})[0]
    reservation, at = budgets.reserve(0.0, {"tokens": 10_000})
    assert (None, True) == (reservation, 5.0 < at < 6.0)
    assert budgets.reserve(at, {"tokens": 10_000})[0]


def test_large_request_yields_to_small_ones_and_then_overdraws() -> None:
    budgets = reported_budgets(MINUTE)
    budgets.reserve(0.0, {"tokens": 55_000})
    now, passed = 0.0, 0
    while budgets.reserve(now, {"tokens": 20_000}, waited_s=now)[0] is None:
        passed += budgets.reserve(now, {"tokens": 900})[0] is not None
        now += 1.0
    assert (20.0, True) == (now, passed >= 19)
    # The large request has overdrawn the budget.
    assert budgets.reserve(now, {"tokens": 900})[0] is None


@pytest.mark.parametrize(
    ("text", "budget"),
    [
        ("200000 tokens/minute", BudgetAmount("tokens", 200_000.0, 60.0)),
        ("5000 tokens/2 hours", BudgetAmount("tokens", 5000.0, 7200.0)),
        ("5000 tokens per day", BudgetAmount("tokens", 5000.0, 86_400.0)),
    ],
)
def test_budget_uses_the_notation_of_quotas(text: str, budget: BudgetAmount) -> None:
    resolved = Settings(OutboundConfig(destinations={"a.example": DestinationEntry(budget=(text,))}))
    assert (budget,) == resolved.for_origin("https://a.example").budgets


@pytest.mark.parametrize("text", ["0/minute", "0 tokens/minute", "5 tokens/month", "5", "tokens/day"])
def test_zero_or_malformed_budget_is_a_config_error(text: str) -> None:
    with pytest.raises(ConfigError, match="must be an amount, such as"):
        DestinationEntry(budget=(text,))


def test_request_larger_than_its_budget_fails_immediately(closed_url: str) -> None:
    assert MINUTE == Budgets([MINUTE]).exceeded_by({"tokens": 60_001})
    assert Budgets([MINUTE]).exceeded_by({"tokens": 60_000, "requests": 1}) is None
    with (
        httpx.Client(
            transport=EZThrottleTransport(destinations={"127.0.0.1": {"budget": ["100 tokens/minute"]}})
        ) as client,
        pytest.raises(OverBudgetError, match="may use 500 tokens, and the budget has 100 in 60 s"),
    ):
        client.post(closed_url, extensions={"ezthrottle_cost": {"tokens": 500}})


def test_unsent_request_is_refunded(closed_url: str) -> None:
    limits = {"127.0.0.1": {"budget": ["100 tokens/minute"], "rps": 1_000}}
    transport = EZThrottleTransport(destinations=limits)
    with httpx.Client(transport=transport, timeout=0.5) as client, pytest.raises(httpx.ConnectError):
        client.post(closed_url, extensions={"ezthrottle_cost": {"tokens": 60}})
    [key] = transport._core.pacer._keys.values()
    assert [100.0] == [left for _, left in key.budgets.left(time.monotonic())]


def test_budgets_survive_a_fork() -> None:
    limits = {"127.0.0.1": {"budget": ["100 tokens/minute"]}}
    pacer = EZThrottleTransport(destinations=limits)._core.pacer
    pacer.key("http://127.0.0.1:80", "key")
    pacer.reset()  # as it is called after a fork
    assert pacer.key("http://127.0.0.1:80", "key").budgets


@pytest.mark.parametrize(("estimate_error", "foreign_share"), [(1.0, 0.0), (1.5, 0.0), (0.5, 0.0), (1.0, 0.2)])
@pytest.mark.slow
def test_budget_is_nearly_fully_used_with_few_rejections(estimate_error: float, foreign_share: float) -> None:
    """Forty workers in virtual time, with wrong estimates, or with another program that uses the same key."""
    rng = random.Random(7)
    budgets = Budgets()
    left = 3_000.0
    now = 0.0
    taken = 0.0
    refused = 0
    served = 0
    waiting = [0.0] * 40
    budgets.learn(now, [Remaining("tokens", left, MINUTE)])
    responses: list[tuple[float, float, object]] = []
    while now < 300.0:
        now += 0.05
        left = min(60_000.0, left + 50.0) - 50.0 * foreign_share
        for at, remaining, reservation in [one for one in responses if one[0] <= now]:
            responses.remove((at, remaining, reservation))
            budgets.learn(now, [Remaining("tokens", remaining, MINUTE)], reservation)
            waiting.append(now)
        for arrived_at in waiting[:]:
            real = rng.choice([20, 50, 100, 300])
            reservation, _ = budgets.reserve(now, {"tokens": real / estimate_error})
            if reservation is None:
                break
            waiting.remove(arrived_at)
            if left >= real:
                left -= real
                taken += real
                served += 1
            else:
                refused += 1
            responses.append((now + rng.uniform(0.1, 1.0), left, reservation))
    assert taken / (300 * 1_000 * (1 - foreign_share)) > 0.93
    assert refused <= served * 0.01


@pytest.mark.parametrize("seed", range(10))
def test_redis_and_local_budgets_make_the_same_decisions(store_server: RedisServer, seed: int) -> None:
    rng = random.Random(seed)
    names = KeyNames(store_server.fresh_namespace())
    client = RedisClient(store_server.url, None, names=names, timeout_s=1.0)
    # The refill is so slow that the time between two requests does not matter.
    quotas = (("tokens", 10_000.0, 1e6), ("input", 8_000.0, 1e6))
    windows = (("tokens", 12_000.0, 1e6), ("input", 9_000.0, 1e6), ("input", 7_000.0, 1e5))
    budgets = reported_budgets(*(BudgetAmount(*quota) for quota in quotas))
    budgets.windows = Budgets([BudgetAmount(*window) for window in windows]).windows
    granted = []
    for _ in range(10):
        reports = [
            RemainingReport(unit, rng.randrange(5_000), 0.0, 0.0) for unit in ("tokens", "input") if rng.random() < 0.3
        ]
        budgets.learn(
            0.0,
            [Remaining(one.unit, one.remaining) for one in reports],
            BudgetReservation(0.0, {}, {"tokens": 0.0, "input": 0.0}),
        )
        calls = tuple(
            RequestCost({"tokens": rng.randrange(3_000), "input": rng.randrange(2_000)}, None)
            for _ in range(rng.randrange(4))
        )
        message = [SharedBudget("k", quotas, tuple(reports), (), calls, windows)]
        [reply] = client.call([budget_call(names, message)])
        [verdicts] = parse_verdicts(reply, message)
        assert [budgets.reserve(0.0, call.cost)[0] is not None for call in calls] == [one.granted for one in verdicts]
        granted += [one.granted for one in verdicts]
    assert granted
    client.close()


@settings(max_examples=30)
@given(st.lists(st.tuples(st.floats(0, 30), st.integers(0, 20), st.booleans()), max_size=80))
def test_no_window_exceeds_the_configured_budget(calls: list[tuple[float, int, bool]]) -> None:
    quotas = [BudgetAmount("points", 20, 10.0), BudgetAmount("points", 50, 60.0)]
    budgets, now, started = Budgets(quotas), 0.0, []
    for pause_s, points, has_waited in calls:
        now += pause_s
        reservation, at = budgets.reserve(now, {"points": points}, 1e9 if has_waited else None)
        if reservation is not None:
            started.append((at, points))
    for _, amount, window_s in quotas:
        assert all(
            sum(points for at, points in started if 0 <= at - first <= window_s) <= amount for first, _ in started
        )


def test_configured_budget_wastes_about_a_sixtieth_at_most() -> None:
    budgets, now, calls = Budgets([BudgetAmount("requests", 100, 60.0)]), 0.0, 0
    while now < 6_000.0:
        reservation, now = budgets.reserve(now, {"requests": 1})
        calls += reservation is not None
    assert 9_800 <= calls <= 10_000


def test_anthropic_estimate_uses_actual_output_and_omits_cache_reads() -> None:
    estimator = Estimator()
    payload = {"max_tokens": 4_096, "system": "x" * 38_000, "messages": [{"role": "user", "content": "x" * 2_000}]}
    response = b'{"usage": {"input_tokens": 500, "cache_read_input_tokens": 9500, "output_tokens": 200}}'
    for _ in range(20):
        used = cost_of_usage(UsageReader().finish(response))
        estimator.learn(estimator.estimate("/v1/messages", json.dumps(payload).encode()), used)
    cost = estimator.estimate("/v1/messages", json.dumps(payload).encode())
    assert (500, 200) == pytest.approx((cost["input-tokens"], cost["output-tokens"]), rel=0.05)
    assert (
        reported_budgets(
            BudgetAmount("input-tokens", 2_000, 60.0), BudgetAmount("output-tokens", 1_000, 60.0)
        ).exceeded_by(cost)
        is None
    )
    assert Estimator().estimate("/v1/chat/completions", json.dumps(payload).encode())["tokens"] > 14_000  # the control


def test_remaining_budgets_are_parsed_for_each_unit() -> None:
    headers = {
        "x-ratelimit-limit-tokens": "150000",
        "x-ratelimit-remaining-tokens": "75000",
        "x-ratelimit-reset-tokens": "30s",
        "anthropic-ratelimit-input-tokens-limit": "50000",
        "anthropic-ratelimit-input-tokens-remaining": "49000",
        "anthropic-ratelimit-input-tokens-reset": "2027-01-05T08:00:01Z",
        "RateLimit-Policy": '"day";q=9000;w=86400;qu="tokens-a-day"',
        "RateLimit": '"day";a=17;w=30',
    }
    found = {left.unit: left for left in parse_rate_limit_headers(headers.items(), now=1_799_136_000.0).budgets}
    assert Remaining("tokens", 75_000, BudgetAmount("tokens", 150_000, 60.0)) == found["tokens"]
    assert Remaining("input-tokens", 49_000, BudgetAmount("input-tokens", 50_000, 60.0)) == found["input-tokens"]
    assert Remaining("tokens-a-day", 17, BudgetAmount("tokens-a-day", 9_000, 86_400)) == found["tokens-a-day"]


@pytest.mark.parametrize(
    ("path", "body", "tokens"),
    [
        ("/v1/chat/completions", {"max_tokens": 500, "messages": [{"role": "user", "content": "x" * 400}]}, 604),
        ("/v1/responses", {"max_output_tokens": 50, "input": "x" * 400}, 150),
        ("/v1/messages", {"max_tokens": 10, "system": "x" * 40, "messages": []}, 20),
        ("/v1/embeddings", {"input": ["x" * 400, "y" * 400]}, 200),
        ("/v1/chat/completions", {"max_tokens": 1, "messages": [{"content": [{"url": "data:" + "x" * 9999}]}]}, 1_001),
        ("/v1/models/a:generateContent", {"contents": [{"parts": [{"text": "x" * 400}]}]}, 400),
        ("/v1/files", {"input": "x"}, None),
    ],
)
def test_token_cost_is_estimated_for_each_llm_api(path: str, body: object, tokens: float | None) -> None:
    cost = Estimator().estimate(path, json.dumps(body).encode())
    assert tokens == (None if cost is None else cost["tokens"])


@pytest.mark.parametrize("is_escaped", [True, False])
@pytest.mark.parametrize("words_each", [10, 300, 50_000])
@pytest.mark.parametrize("words", ["the a queue of customers", 'naïve “quote” "a"\n b', "队列 公平的 客户"])
def test_the_excerpts_of_a_long_prompt_give_about_the_count_of_all(words, words_each, is_escaped, monkeypatch):
    chance = random.Random(words_each)
    texts = (" ".join(chance.choices(words.split(" "), k=words_each)) for _ in range(50_000 // words_each))
    body = json.dumps({"messages": [{"role": "user", "content": text} for text in texts]}, ensure_ascii=is_escaped)
    estimated = Estimator().estimate("/v1/chat/completions", body.encode())
    monkeypatch.setattr("ezthrottle_provider.outbound.rules.ratelimit.llm_tokens._LONG_FIELD_BYTES", 10**9)
    assert Estimator().estimate("/v1/chat/completions", body.encode()) == pytest.approx(estimated, rel=0.15)


@pytest.mark.parametrize(
    ("part", "tokens"),
    [({"image_url": {"url": "data:image/png;base64," + "iVBO/+9A" * 5_000}}, 1_000), (list(range(20_000)), 20_000)],
    ids=["an image", "ids of tokens"],
)
def test_what_is_no_text_in_a_long_prompt_is_not_counted_by_its_length(part, tokens):
    body = json.dumps({"input": ["some words " * 8_000, part]}).encode()
    assert 22_000 + tokens == Estimator().estimate("/v1/embeddings", body)["tokens"]


def test_estimate_converges_to_reported_usage() -> None:
    estimator, body = Estimator(), json.dumps({"input": "x" * 400}).encode()
    for _ in range(60):
        estimator.learn(estimator.estimate("/responses", body) or {}, {"input-tokens": 200.0, "output-tokens": 20.0})
    cost = estimator.estimate("/responses", body)
    assert cost is not None
    assert cost["tokens"] == pytest.approx(220, rel=0.05)


@pytest.mark.parametrize(
    ("path", "payload"),
    [
        ("/v1beta/models/m:generateContent", {"systemInstruction": {"parts": [{"text": "x" * 4_000}]}}),
        ("/v1beta/models/m:streamGenerateContent", {"system_instruction": {"parts": [{"text": "x" * 4_000}]}}),
        ("/api/generate", {"system": "x" * 2_000, "prompt": "x" * 2_000}),
        ("/api/chat", {"messages": [{"role": "user", "images": ["x" * 400_000]}]}),
        ("/completion", {"prompt": "x" * 4_000, "max_tokens": -1, "n": "many"}),
    ],
)
def test_every_part_of_a_prompt_is_counted(path: str, payload: dict[str, object]) -> None:
    cost = Estimator().estimate(path, json.dumps(payload).encode())
    assert (1_000, 300) == pytest.approx((cost["input-tokens"], cost["output-tokens"]), rel=0.01)


def token_limited_api(limit: float = 18_000) -> tuple[dict[str, float], object]:
    """Return the counters and the handler of an API that allows 300 tokens a second."""
    seen = {"left": 600.0, "at": time.monotonic(), "refused": 0.0, "used": 0.0}

    async def respond(request: web.Request) -> web.Response:
        cost = float((await request.json())["max_tokens"])
        now = time.monotonic()
        seen["left"] = min(limit, seen["left"] + (now - seen["at"]) * limit / 60)
        seen["at"] = now
        fits = seen["left"] >= cost
        if fits:
            seen["left"] -= cost
            seen["used"] += cost
        else:
            seen["refused"] += 1
        headers = {
            "x-ratelimit-limit-tokens": f"{limit:.0f}",
            "x-ratelimit-remaining-tokens": f"{seen['left']:.0f}",
            "x-ratelimit-reset-tokens": f"{(limit - seen['left']) * 60 / limit:.3f}s",
        }
        usage = {"prompt_tokens": 0, "completion_tokens": cost}
        return web.json_response({"usage": usage}, status=200 if fits else 429, headers=headers)

    return seen, respond


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.slow
def test_threads_stay_within_the_reported_token_budget(
    destination: API, store_server: RedisServer, shared: bool
) -> None:
    seen, destination.always = token_limited_api()
    options = {"redis_url": store_server.url} if shared else {}

    def complete(size: int) -> int:
        return client.post(f"{destination.url}/v1/chat/completions", json={"max_tokens": size}, timeout=20).status_code

    with httpx.Client(transport=EZThrottleTransport(rps=100, **options)) as client, ThreadPoolExecutor(10) as pool:
        assert {200} == set(pool.map(complete, [50, 20, 100] * 5))
    assert seen["refused"] == 0


@pytest.mark.parametrize("shared", [False, True])
async def test_cheap_requests_overtake_a_costly_one_that_waits(
    destination: API, store_server: RedisServer, shared: bool
) -> None:
    options = {"redis_url": store_server.url} if shared else {}
    transport = AsyncEZThrottleTransport(
        rps=1_000, destinations={"127.0.0.1": {"budget": ["1000 points/day"]}}, **options
    )
    async with httpx.AsyncClient(transport=transport) as client:

        async def get(points: int, timeout_s: float | None = 30.0) -> None:
            cost = {"ezthrottle_cost": {"points": points}}
            await client.get(f"{destination.url}/{points}", timeout=timeout_s, extensions=cost)

        await get(600)
        costly = asyncio.create_task(get(500, None))
        try:
            for _ in range(5):  # several: the end of one call may happen to wake the next
                await asyncio.sleep(0.02)
                await get(1)
            assert not costly.done()
        finally:
            costly.cancel()
            await asyncio.wait([costly])
    assert ["/600", *["/1"] * 5] == destination.paths


@stores("sqlite", "redis", extended=("cluster",))
def test_jobs_stay_within_a_configured_budget(destination: API, store_config: dict[str, object]) -> None:
    limits = {"127.0.0.1": {"budget": ["600 points/minute"], "rps": 1_000}}  # 10 a second
    with EZThrottle(allow_private=True, destinations=limits, **store_config) as client:
        jobs = client.submit_many(
            [{"url": destination.url, "cost": {"points": 290}}] * 2 + [{"url": destination.url}] * 3
        )
        jobs += client.submit_many(
            [{"url": destination.url, "cost": {"points": 10}}, {"url": destination.url, "cost": {"points": 601}}]
        )
        results = [client.wait(job["job_id"], timeout=20) for job in jobs]
    assert [""] * 6 + ["over_budget"] == [result.reason for result in results]
    assert len(destination.calls) == 6


@stores("sqlite", "redis")
@pytest.mark.timed
def test_users_share_a_budget_by_weight_regardless_of_request_cost(
    destination: API, store_config: dict[str, object]
) -> None:
    users = {"one": (1, 40), "two": (2, 10), "four": (4, 20)}  # the weight, and the cost of a call
    limits = {"127.0.0.1": {"budget": ["60000 points/minute"], "rps": 1_000, "max_concurrent": 20}}
    tiers = {name: {"weight": weight} for name, (weight, _) in users.items()}
    with EZThrottle(allow_private=True, destinations=limits, tiers=tiers, **store_config) as client:
        # Small interleaved batches give no user a head start.
        for _ in range(20):
            client.submit_many(
                {"url": f"{destination.url}/{name}", "cost": {"points": cost}, "user_id": name, "tier": name}
                for name, (weight, cost) in users.items()
                for _ in range(400 * weight // cost)
            )
        until(lambda: len(destination.calls) >= 2_500)
        paths = destination.paths[500:2_500]
    served = {name: paths.count(f"/{name}") * cost / weight for name, (weight, cost) in users.items()}
    assert max(served.values()) - min(served.values()) < 0.02 * sum(served.values()) + 2 * 40, served
