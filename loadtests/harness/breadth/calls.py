"""What a limit adds to a call to another API, in the caller and in Redis, beside pyrate-limiter with a like store."""

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

import aiohttp
import httpx
import redis
import requests

from ezthrottle_provider import Throttle
from ezthrottle_provider.aiohttp import EZThrottleMiddleware
from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.requests import EZThrottleAdapter
from loadtests.harness.limiters.setups import Store, pid_of
from loadtests.harness.peers.destination import Destination
from testsupport.redis_servers import redis_server

from .timing import Row, in_turns

_RPS: Final = 1_000
_PAUSE_S: Final = 0.004  # between two calls, so that none waits for the rate
_CALLS: Final = 60
_GOAL: Final = 2.0
_HEADERS: Final = {"authorization": "Bearer key"}
_TOKENS: Final = {"limit": "10000000000", "remaining": "10000000000", "reset": "1ms"}
_WORDS: Final = "the a of limit queue customers, request 2027 naïve “quoted” line\nbreak tokenization".split(" ")

Call = Callable[[], object]


def rows(store: Store, random: Random) -> Iterator[Row]:
    from pyrate_limiter import Duration, Limiter, Rate, RedisBucket, SQLiteBucket

    with ExitStack() as stack:
        url = stack.enter_context(Destination()).url
        options: dict[str, Any] = {"rps": _RPS, "burst": 100}
        rates = [Rate(_RPS, Duration.SECOND)]
        pids = []
        if store == "Redis":
            server = stack.enter_context(redis_server(own=True))
            options["redis_url"] = server.url
            bucket = RedisBucket.init(rates, redis.from_url(server.url), "calls")
            pids.append(pid_of(server))
        else:
            bucket = SQLiteBucket.init_from_file(rates, db_path="peer.db", use_file_lock=True)
        acquire = partial(Limiter(bucket).try_acquire, "api")

        for name, ours, plain in _clients(stack, url, options):
            calls = {"none": plain, "peer": lambda plain=plain: (acquire(), plain()), "ours": ours}
            used = in_turns(calls, _CALLS, also=pids, pause_s=_PAUSE_S)
            yield Row(name, used["ours"] - used["none"], used["peer"] - used["none"], "pyrate-limiter", _GOAL)
        yield _long_prompt(stack, options, pids, random)


def _clients(stack: ExitStack, url: str, options: dict[str, Any]) -> Iterator[tuple[str, Call, Call]]:
    """Yield each interface's name, a call through it, and the same call without a limit."""
    throttle = Throttle(**options)
    yield "Throttle.call", partial(throttle.call, url, dict, key="key"), dict

    ours, plain = (stack.enter_context(httpx.Client(transport=one)) for one in (EZThrottleTransport(**options), None))
    yield "a call with httpx", partial(ours.get, url, headers=_HEADERS), partial(plain.get, url, headers=_HEADERS)
    keys = ({"authorization": f"Bearer key-{number}"} for number in count())
    yield "a call with a new key", lambda: ours.get(url, headers=next(keys)), lambda: plain.get(url, headers=next(keys))

    sessions = [stack.enter_context(requests.Session()) for _ in range(2)]
    sessions[0].mount("http://", EZThrottleAdapter(**options))
    for session in sessions:
        session.trust_env = False
    yield "a call with requests", *(partial(session.get, url, headers=_HEADERS) for session in sessions)

    async def open_session(*middlewares: Any) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(middlewares=middlewares)

    async def get(session: aiohttp.ClientSession) -> None:
        async with session.get(url, headers=_HEADERS) as response:
            await response.read()

    run = stack.enter_context(closing(asyncio.new_event_loop())).run_until_complete
    limited, bare = run(open_session(EZThrottleMiddleware(**options))), run(open_session())
    stack.callback(lambda: [run(session.close()) for session in (limited, bare)])
    yield "a call with aiohttp", lambda: run(get(limited)), lambda: run(get(bare))


def _long_prompt(stack: ExitStack, options: dict[str, Any], pids: list[int], random: Random) -> Row:
    headers = {f"x-ratelimit-{name}-tokens": value for name, value in _TOKENS.items()}
    model = httpx.MockTransport(lambda _: httpx.Response(200, headers=headers, json={"usage": {"total_tokens": 9}}))
    transports = {"ours": EZThrottleTransport(model, **options), "none": model}

    calls = {}
    for words in (100, 100_000):
        messages = [{"role": "user", "content": " ".join(random.choices(_WORDS, k=100))} for _ in range(words // 100)]
        body = json.dumps({"model": "gpt-4o", "messages": messages, "max_tokens": 500}).encode()
        for name, transport in transports.items():
            client = httpx.Client(transport=transport, headers=_HEADERS | {"content-type": "application/json"})
            post = stack.enter_context(client).post
            calls[name, words] = partial(post, "http://127.0.0.1/v1/chat/completions", content=body)

    used = in_turns(calls, _CALLS // 2, also=pids, pause_s=_PAUSE_S)
    long_s, short_s = (used["ours", words] - used["none", words] for words in (100_000, 100))
    return Row("a call with a prompt of 100,000 words", long_s, short_s, "one of 100", _GOAL)
