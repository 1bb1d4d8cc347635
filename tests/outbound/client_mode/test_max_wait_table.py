"""``max_wait`` is the whole time that a call may spend waiting: at each entry point, with and without Redis.

The cases of one entry point run at once, each with an API key of its own.
"""

import asyncio
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Barrier
from typing import NamedTuple
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import aiohttp
import botocore.session
import httpx
import pytest
import requests
from aiohttp import web
from botocore.config import Config
from botocore.exceptions import ReadTimeoutError

from ezthrottle_provider import Throttle
from ezthrottle_provider.aiohttp import EZThrottleMiddleware
from ezthrottle_provider.botocore import EZThrottleHook
from ezthrottle_provider.errors import TurnTimeoutError
from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.requests import EZThrottleAdapter
from testsupport.helpers import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_redis")]

MAX_WAIT_S = 4
SECONDS = {"below": 3.75, "at": 4.0, "above": 4.25}
PATIENT_S = 30.0
TIMED_OUT, GAVE_UP = "the client's timeout", "gave up"


class Case(NamedTuple):
    answers: tuple  # each is a status with its Retry-After; None: silence. After these, the API serves
    outcome: object
    calls: int
    timeout_s: float = PATIENT_S


CASES = {
    **{
        f"{status} {where}": Case(((status, seconds),), *((GAVE_UP, 1) if where == "above" else (200, 2)))
        for status in (429, 503)
        for where, seconds in SECONDS.items()
    },
    **{f"timeout {where}": Case((None,), TIMED_OUT, 1, seconds) for where, seconds in SECONDS.items()},
    "two pauses that fit": Case(((429, 2.0), (429, 2.0)), 200, 3),
    "two pauses that do not": Case(((429, 2.25), (429, 2.25)), GAVE_UP, 2),
}
# Threads that still create their botocore clients hold the GIL for seconds, which an earlier call would spend waiting.
ALL_CLIENTS_EXIST = Barrier(2 * len(CASES))


def bearer(url):
    return {"Authorization": f"Bearer {url.rpartition('/')[2]}"}


def with_httpx(url, timeout_s, options):
    transport = EZThrottleTransport(httpx.HTTPTransport(verify=False), **options)
    with httpx.Client(transport=transport, timeout=httpx.Timeout(PATIENT_S, read=timeout_s)) as client:
        return client.get(url, headers=bearer(url)).status_code


async def with_async_httpx(url, timeout_s, options):
    transport = AsyncEZThrottleTransport(httpx.AsyncHTTPTransport(verify=False), **options)
    async with httpx.AsyncClient(transport=transport, timeout=httpx.Timeout(PATIENT_S, read=timeout_s)) as client:
        return (await client.get(url, headers=bearer(url))).status_code


def with_requests(url, timeout_s, options):
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(**options))
        return session.get(url, headers=bearer(url), timeout=(PATIENT_S, timeout_s)).status_code


async def with_aiohttp(url, timeout_s, options):
    session = aiohttp.ClientSession(middlewares=[EZThrottleMiddleware(**options)])
    async with (
        session,
        session.get(url, headers=bearer(url), timeout=aiohttp.ClientTimeout(sock_read=timeout_s)) as got,
    ):
        return got.status


def with_botocore(url, timeout_s, options):
    """It retries by itself, and would do so after a timeout too."""
    name = url.rpartition("/")[2]
    retries = {"mode": "legacy", "total_max_attempts": 3 if timeout_s == PATIENT_S else 1}
    config = Config(retries=retries, read_timeout=timeout_s, proxies={})
    credentials = {"aws_access_key_id": name, "aws_secret_access_key": "secret"}
    session = botocore.session.get_session()
    with closing(session.create_client("dynamodb", "eu-west-1", endpoint_url=url, config=config, **credentials)) as db:
        ALL_CLIENTS_EXIST.wait(timeout=200)
        return EZThrottleHook(**options).register(db).list_tables()["ResponseMetadata"]["HTTPStatusCode"]


def with_the_block(url, timeout_s, options):
    turn = Throttle(**options).turn(url, headers=bearer(url), method="GET")
    while True:
        with turn:
            response = requests.get(url, timeout=timeout_s)
            turn.report(response.status_code, response.headers)
            if not turn.should_retry:
                return response.status_code


def with_call(url, timeout_s, options):
    request = Request(url, headers=bearer(url))
    try:
        got = Throttle(**options).call(
            url, lambda: urlopen(request, timeout=timeout_s), headers=bearer(url), method="GET"
        )
    except HTTPError as error:
        got = error
    with got:
        return got.status


async def with_call_async(url, timeout_s, options):
    async with httpx.AsyncClient(verify=False, timeout=timeout_s) as client:
        throttle = Throttle(**options)
        return (await throttle.call_async(url, lambda: client.get(url), headers=bearer(url), method="GET")).status_code


def outcome_of(entry_point, *arguments):
    try:
        result = entry_point(*arguments)
        status = asyncio.run(result) if asyncio.iscoroutine(result) else result
    except TurnTimeoutError:
        return GAVE_UP
    except TimeoutError, httpx.ReadTimeout, requests.ReadTimeout, ReadTimeoutError:
        return TIMED_OUT
    return GAVE_UP if status in (429, 503) else status


ENTRY_POINTS = [
    with_httpx,
    with_async_httpx,
    with_requests,
    with_aiohttp,
    with_botocore,
    with_the_block,
    with_call,
    with_call_async,
]


@pytest.mark.parametrize("entry_point", ENTRY_POINTS, ids=lambda one: one.__name__)
def test_a_call_waits_for_what_fits_and_for_nothing_else(entry_point, destination, store_server):
    rows = [(name, redis_url) for name in CASES for redis_url in (None, store_server.url)]
    calls = Counter()

    async def respond(request):
        number = int(request.path.strip("/").removeprefix("key"))
        calls[number] += 1
        answers = CASES[rows[number][0]].answers[calls[number] - 1 :]
        if not answers:
            return web.json_response({})
        if answers[0] is None:
            await asyncio.sleep(PATIENT_S)
        status, seconds = answers[0]
        return web.json_response({}, status=status, headers={"Retry-After": str(seconds)})

    def run(number):
        name, redis_url = rows[number]
        options = {"rps": 100, "max_wait": MAX_WAIT_S, "redis_url": redis_url}
        return outcome_of(entry_point, f"{destination.url}/key{number}", CASES[name].timeout_s, options), calls[number]

    destination.always = respond
    with ThreadPoolExecutor(len(rows)) as threads:
        found = dict(zip(rows, threads.map(run, range(len(rows))), strict=True))
    assert {row: (CASES[row[0]].outcome, CASES[row[0]].calls) for row in rows} == found

    for number, (name, _) in enumerate(rows):
        times = [call.at for call in destination.calls if call.path.strip("/") == f"key{number}"]
        asked_s = sum(answer[1] for answer in CASES[name].answers[: len(times) - 1])
        assert times[-1] - times[0] >= asked_s - 0.01


@pytest.mark.parametrize("shared", [False, True])
def test_a_call_that_already_waits_sits_out_the_pause_that_another_one_gets(shared, destination, store_server):
    throttle = Throttle(rps=0.5, max_wait=MAX_WAIT_S, redis_url=store_server.url if shared else None)

    def wait_for_turn():
        with throttle.turn(destination.url):
            return time.monotonic()

    with ThreadPoolExecutor(1) as threads:
        with throttle.turn(destination.url) as turn:
            second = threads.submit(wait_for_turn)
            until(lambda: any(key.waiting for key in throttle._core.pacer._keys.values()))
            paused_at = time.monotonic()
            turn.report(429, {"Retry-After": MAX_WAIT_S})
        assert second.result() >= paused_at + MAX_WAIT_S - 0.01
