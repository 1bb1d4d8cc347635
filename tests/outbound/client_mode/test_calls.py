"""A ``Throttle`` runs a function, finds the response in what that returns or raises, and repeats it if that is safe."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from math import inf, nan
from types import SimpleNamespace
from urllib.error import HTTPError
from urllib.request import urlopen

import aiohttp
import httpx
import pytest
import requests
import trio
import urllib3
from aiohttp import web
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider import Throttle
from ezthrottle_provider.errors import TurnTimeoutError
from ezthrottle_provider.outbound.client_mode import adapters
from ezthrottle_provider.outbound.client_mode.sdk_responses import find_response
from ezthrottle_provider.outbound.limiter.spending import Spending
from testsupport.helpers import until

HOST = "api.example.com"
NO_CREDIT = {"error": {"code": "insufficient_quota", "type": "insufficient_quota", "message": "pay"}}
MESSAGES = [{"role": "user", "content": "hello"}]
ANSWER = {
    "ok": True,
    "id": "1",
    "object": "chat.completion",
    "created": 1,
    "model": "m",
    "choices": [{"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "hi"}}],
    "content": [],
}


@pytest.fixture
def throttle() -> Throttle:
    adapters._pacers.clear()
    return Throttle(rps=1_000, max_wait=10, repeatable=True)


def with_urllib(url):
    with urlopen(url, b"") as response:
        return response


async def with_aiohttp(url):
    async with aiohttp.ClientSession() as session, session.post(url) as response:
        await response.read()
        return response


async def with_async_httpx(url):
    async with httpx.AsyncClient(verify=False) as client:
        return (await client.post(url)).raise_for_status()


def with_openai(url):
    import openai

    with openai.OpenAI(api_key="key", base_url=url, max_retries=0) as sdk:
        return sdk.chat.completions.create(model="m", messages=MESSAGES)


def with_anthropic(url):
    import anthropic

    with anthropic.Anthropic(api_key="key", base_url=url, max_retries=0) as sdk:
        return sdk.messages.create(model="m", max_tokens=5, messages=MESSAGES)


def with_litellm(url):
    import litellm
    import openai

    # If the thread has no event loop, LiteLLM makes one and leaves it open.
    with asyncio.Runner(), openai.OpenAI(api_key="key", base_url=url, max_retries=0) as client:
        return litellm.completion("openai/m", MESSAGES, api_key="key", api_base=url, max_retries=0, client=client)


def with_stripe(url):
    import stripe

    with requests.Session() as session:
        http = stripe.RequestsClient(session=session)
        sdk = stripe.StripeClient("sk_test_1", http_client=http, base_addresses={"api": url}, max_network_retries=0)
        return sdk.v1.customers.create()


def with_slack(url):
    from slack_sdk import WebClient

    return WebClient("xoxb-token", base_url=url, retry_handlers=[]).chat_postMessage(channel="C1", text="hello")


def with_github(url):
    from github import Github

    with Github(base_url=url, retry=None, seconds_between_requests=None) as github:
        return github.get_user("ada").complete()


def with_botocore(url):
    import botocore.session
    from botocore.config import Config

    options = {"aws_access_key_id": "AKIAONE", "aws_secret_access_key": "secret", "endpoint_url": url}
    config = Config(retries={"total_max_attempts": 1}, proxies={})
    with closing(botocore.session.get_session().create_client("lambda", "eu-west-1", config=config, **options)) as sdk:
        return sdk.list_layers()


SDKS = [with_openai, with_anthropic, with_litellm, with_stripe, with_slack, with_github, with_botocore]
CLIENTS = [
    with_urllib,
    with_aiohttp,
    with_async_httpx,
    pytest.param(lambda url: httpx.post(url, verify=False), id="httpx"),
    pytest.param(lambda url: requests.post(url, timeout=20), id="requests"),
    pytest.param(lambda url: requests.post(url, timeout=20).raise_for_status(), id="requests that raises"),
    pytest.param(lambda url: urllib3.request("POST", url, retries=False), id="urllib3"),
    # Importing an SDK takes seconds.
    *(pytest.param(sdk, marks=pytest.mark.extended) for sdk in SDKS),
]


def run_wrapped(throttle, send, url):
    """Return whether the call raises."""
    try:
        result = throttle.wrap(url, key="key")(send)(url)
        if asyncio.iscoroutine(result):
            asyncio.run(result)
    except HTTPError as error:
        error.close()
    except TurnTimeoutError, TypeError:
        raise
    except Exception:
        return True
    else:
        return False
    return True


@pytest.mark.parametrize("send", CLIENTS)
def test_a_429_is_waited_out(send, throttle, destination, monkeypatch):
    monkeypatch.setenv("LITELLM_LOCAL_MODEL_COST_MAP", "True")
    slow_down = {"ok": False, "error": {"message": "slow down"}}
    destination.responses.append(web.json_response(slow_down, status=429, headers={"Retry-After": "0.1"}))
    destination.responses.append(web.json_response(ANSWER))
    assert not run_wrapped(throttle, send, destination.url)
    rejected, served = destination.calls
    assert served.at - rejected.at >= 0.09


@pytest.mark.parametrize("send", CLIENTS)
@pytest.mark.parametrize(("status", "body"), [(429, NO_CREDIT), (503, {"error": {}}), (404, {"error": {}})], ids=str)
def test_what_is_unsafe_or_hopeless_is_not_repeated(send, status, body, throttle, destination, monkeypatch):
    monkeypatch.setenv("LITELLM_LOCAL_MODEL_COST_MAP", "True")
    headers = {"Retry-After": "0", "X-Amzn-ErrorType": "insufficient_quota"}
    destination.responses.append(web.json_response(body, status=status, headers=headers))
    run_wrapped(throttle, send, destination.url)
    assert 1 == len(destination.calls)


def test_the_last_error_is_raised_with_its_body(throttle, destination):
    destination.responses.append(web.json_response(NO_CREDIT, status=429))
    with pytest.raises(HTTPError) as raised:
        throttle.call(destination.url, lambda: with_urllib(destination.url))
    with raised.value as response:
        assert NO_CREDIT == json.load(response)


async def test_the_unread_body_of_an_async_response_is_looked_at(throttle, destination):
    destination.responses.append(web.json_response(NO_CREDIT, status=429))
    async with aiohttp.ClientSession() as session:
        response = await throttle.call_async(destination.url, lambda: session.get(destination.url))
        assert NO_CREDIT == await response.json()


def answers(*outcomes):
    """Return a function that returns or raises these in turn, and the list of those that are left."""
    left = list(outcomes)

    def answer():
        if isinstance(outcome := left.pop(0), Exception):
            raise outcome
        return outcome

    return answer, left


def response(status, **headers):
    return SimpleNamespace(status_code=status, headers={"Retry-After": "0", **headers} if status > 200 else headers)


def test_a_get_is_repeated_after_a_503(throttle):
    answer, _ = answers(response(503), "served")
    assert "served" == throttle.call(HOST, answer, method="GET")


def test_read_handles_other_shapes_and_leaves_the_rest_to_the_usual_ones(throttle):
    answer, _ = answers(KeyError("busy"), response(429), "served")
    read = lambda outcome: (429, {"Retry-After": 0}) if isinstance(outcome, KeyError) else None  # noqa: E731
    assert "served" == throttle.call(HOST, answer, read=read)


class SdkError(Exception):
    status_code = 429
    headers = {"Retry-After": "0"}  # noqa: RUF012


class SdkTimeoutError(Exception):
    status_code = 408


def caused_by(error, *, is_explicit):
    wrapper = RuntimeError("the call failed")
    wrapper.__context__ = error
    wrapper.__cause__ = error if is_explicit else None
    return wrapper


@pytest.mark.parametrize(
    ("outcome", "is_repeated"),
    [
        (SdkError(), True),
        (caused_by(SdkError(), is_explicit=True), True),
        (caused_by(SdkError(), is_explicit=False), False),
        (SdkTimeoutError(), False),
        (ConnectionResetError(), False),
        (SimpleNamespace(status=429), False),
        ({"status": 429, "response": response(429)}, False),
    ],
    ids=repr,
)
def test_only_a_response_is_taken_for_one(outcome, is_repeated, throttle):
    answer, left = answers(outcome, "served")
    with suppress(RuntimeError, SdkTimeoutError, ConnectionResetError):
        throttle.call(HOST, answer)
    assert is_repeated == (not left)


VALUES = st.recursive(
    st.none() | st.integers(0, 600) | st.text(max_size=3) | st.binary(max_size=3),
    lambda inner: st.dictionaries(
        st.sampled_from(
            ["status", "code", "headers", "body", "response", "ResponseMetadata", "HTTPStatusCode", "Error"]
        ),
        inner,
    ),
)


@given(VALUES)
@pytest.mark.slow
def test_no_result_is_too_odd_to_be_returned(value):
    error = RuntimeError()
    vars(error).update(value if isinstance(value, dict) else {})
    for outcome in (value, error):
        found = find_response(outcome)
        assert found is None or isinstance(found.status, int)


def test_the_usage_of_a_result_corrects_the_budget():
    throttle = Throttle(max_wait=0.3, destinations={HOST: {"rps": 1_000, "budget": ["100 tokens/hour"]}})
    result = SimpleNamespace(usage={"prompt_tokens": 4, "completion_tokens": 6})
    for _ in range(5):
        throttle.call(HOST, lambda: result, cost={"tokens": 60})
    with pytest.raises(TurnTimeoutError):
        throttle.call(HOST, lambda: result, cost={"tokens": 60})


def test_a_decorated_function_keeps_its_name_and_runs_on_trio(throttle):
    answer, _ = answers(SdkError(), "served")

    @throttle.wrap(HOST)
    async def fetch(prefix):
        return prefix + answer()

    assert ("fetch", "it was served") == (fetch.__name__, trio.run(fetch, "it was "))


def test_the_wrong_kind_of_function_is_refused(throttle):
    async def fetch():
        """It must not run outside its turn."""

    with pytest.raises(TypeError, match="call_async"):
        throttle.call(HOST, fetch)
    with pytest.raises(TypeError, match="pass the function"):
        throttle.call(HOST, "its result")


@pytest.mark.parametrize(
    "request_",
    [
        {"body": {"a": 1}},
        {"body": 5},
        {"headers": "Accept: text"},
        {"headers": [1]},
        {"method": None},
        {"cost": 5},
        {"cost": {"tokens": nan}},
        {"cost": {"tokens": inf}},
        {"cost": {1: 1}},
    ],
    ids=str,
)
def test_a_wrong_argument_fails_at_once(request_, throttle):
    with pytest.raises((TypeError, ValueError), match=f"^{next(iter(request_))} must"):
        throttle.turn(HOST, **request_)


@pytest.mark.parametrize(
    "request_",
    [{"body": None}, {"body": "text"}, {"headers": None}, {"headers": {b"a": b"b", "X-Tenant-Id": "\ud800"}}],
    ids=ascii,
)
def test_an_odd_call_gets_its_turn_during_a_pause_too(request_, throttle):
    with throttle.turn(HOST) as turn:
        turn.report(429, {"Retry-After": "0.1"}, None)
    assert "served" == throttle.call(HOST, lambda: "served", **request_)


def test_a_cost_that_is_no_number_fails_only_its_own_request(destination):
    from ezthrottle_provider.httpx import EZThrottleTransport

    with httpx.Client(transport=EZThrottleTransport(rps=1_000)) as client:
        with pytest.raises(ValueError, match="cost must"):
            client.get(destination.url, extensions={"ezthrottle_cost": {"tokens": nan}})
        assert client.get(destination.url).is_success


def test_an_error_in_the_pacer_fails_only_its_own_call(monkeypatch):
    adapters._pacers.clear()
    throttle = Throttle(max_wait=10, destinations={HOST: {"rps": 1_000, "max_concurrent": 1, "budget": ["9 x/hour"]}})
    first_affordable = Spending.first_affordable

    def fail_for_one(self, now, waiters, **options):
        waiters = list(waiters)
        if waiters[0].user == "odd":
            raise ZeroDivisionError
        return first_affordable(self, now, waiters, **options)

    monkeypatch.setattr(Spending, "first_affordable", fail_for_one)
    with ThreadPoolExecutor(2) as threads:
        with throttle.turn(HOST):
            odd, usual = (threads.submit(throttle.call, HOST, lambda: "served", user=user) for user in ("odd", "usual"))
            until(lambda: 2 == sum(len(key.waiting) for key in throttle._core.pacer._keys.values()))
        assert (ZeroDivisionError, "served") == (type(odd.exception()), usual.result())


def test_calls_that_raise_run_side_by_side_like_those_that_return(throttle, monkeypatch):
    monkeypatch.setattr(
        "ezthrottle_provider.outbound.client_mode.turn.time", SimpleNamespace(monotonic=iter(range(10**6)).__next__)
    )
    with pytest.raises(KeyError), throttle.turn(HOST):
        raise KeyError
    [key] = throttle._core.pacer._keys.values()
    assert key.limiter.max_concurrent > 100
