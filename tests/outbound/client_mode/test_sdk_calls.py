"""Real SDKs in ``Throttle.call``, against a mock API: usage, 404, 429, upload, stream and rate headers.

The manual's table of SDKs is compared with ``SDKS``, so it says only what these tests show.
"""

import io
import json
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import requests
from aiohttp import web

from ezthrottle_provider import Throttle
from ezthrottle_provider.errors import TurnTimeoutError
from ezthrottle_provider.outbound.client_mode import adapters

pytestmark = pytest.mark.extended  # importing the SDKs takes seconds

MESSAGES = [{"role": "user", "content": "hello"}]
REPLY = {"role": "assistant", "content": "hi"}
USED_UP = {"x-ratelimit-limit-requests": "9", "x-ratelimit-remaining-requests": "0", "x-ratelimit-reset-requests": "1h"}
# Each answer reports ten tokens.
OPENAI = {
    "id": "1",
    "model": "m",
    "choices": [{"index": 0, "finish_reason": "stop", "message": REPLY, "delta": REPLY}],
    "usage": {"prompt_tokens": 4, "completion_tokens": 6, "total_tokens": 10},
}
ANTHROPIC = {"id": "1", "type": "message", "content": [], "usage": {"input_tokens": 4, "output_tokens": 6}}
GEMINI = {
    "candidates": [{"content": {"parts": [{"text": "hi"}]}}],
    "usageMetadata": {"promptTokenCount": 4, "candidatesTokenCount": 6},
}
BEDROCK = {"usage": {"inputTokens": 4, "outputTokens": 6, "totalTokens": 10}}
OLLAMA = {"model": "m", "message": REPLY, "done": True, "prompt_eval_count": 4, "eval_count": 6}


def openai(url, stack):
    from openai import OpenAI

    sdk = stack.enter_context(OpenAI(api_key="key", base_url=url, max_retries=0))
    ask = partial(sdk.chat.completions.create, model="m", messages=MESSAGES)
    return SimpleNamespace(
        ask=ask,
        stream=partial(ask, stream=True),
        helper=partial(sdk.chat.completions.stream, model="m", messages=MESSAGES),
        upload=lambda file: sdk.files.create(file=file, purpose="batch"),
    )


def openai_raw(url, stack):
    from openai import OpenAI

    sdk = stack.enter_context(OpenAI(api_key="key", base_url=url, max_retries=0)).with_raw_response
    return SimpleNamespace(
        ask=lambda: sdk.chat.completions.create(model="m", messages=MESSAGES),
        upload=lambda file: sdk.files.create(file=file, purpose="batch"),
    )


def anthropic(url, stack):
    from anthropic import Anthropic

    sdk = stack.enter_context(Anthropic(api_key="key", base_url=url, max_retries=0))
    ask = partial(sdk.messages.create, model="m", max_tokens=5, messages=MESSAGES)
    return SimpleNamespace(
        ask=ask,
        stream=partial(ask, stream=True),
        helper=partial(sdk.messages.stream, model="m", max_tokens=5, messages=MESSAGES),
        upload=lambda file: sdk.beta.files.upload(file=("name", file)),
    )


def langchain(url, stack):
    from langchain_openai import ChatOpenAI

    model = ChatOpenAI(model="m", api_key="key", base_url=url, max_retries=0)
    stack.callback(model.root_client.close)
    return SimpleNamespace(ask=lambda: model.invoke("hello"), stream=lambda: model.stream("hello"))


def google(url, stack):
    from google import genai

    sdk = stack.enter_context(genai.Client(api_key="key", http_options={"base_url": url}))
    return SimpleNamespace(
        ask=lambda: sdk.models.generate_content(model="m", contents="hello"),
        stream=lambda: sdk.models.generate_content_stream(model="m", contents="hello"),
    )


def bedrock(url, stack):
    import botocore.session
    from botocore.config import Config

    options = {"aws_access_key_id": "AKIAONE", "aws_secret_access_key": "secret", "endpoint_url": url}
    config = Config(retries={"total_max_attempts": 1}, proxies={}, defaults_mode="legacy")
    sdk = botocore.session.get_session().create_client("bedrock-runtime", "eu-west-1", config=config, **options)
    stack.enter_context(closing(sdk))
    return SimpleNamespace(
        ask=lambda: sdk.converse(modelId="m", messages=[{"role": "user", "content": [{"text": "hello"}]}]),
        upload=lambda file: sdk.invoke_model(modelId="m", body=file)["body"].read(),
        invoke=lambda: sdk.invoke_model(modelId="m", body=b"{}"),
    )


def ollama(url, stack):
    from ollama import Client

    sdk = Client(url)
    stack.callback(sdk._client.close)
    ask = partial(sdk.chat, "m", MESSAGES)
    return SimpleNamespace(ask=ask, stream=partial(ask, stream=True))


def stripe(url, stack):
    from stripe import RequestsClient, StripeClient

    http = RequestsClient(session=stack.enter_context(requests.Session()))
    addresses = {"api": url, "files": url}
    sdk = StripeClient("sk_test_1", http_client=http, base_addresses=addresses, max_network_retries=0)
    return SimpleNamespace(
        ask=sdk.v1.customers.create, upload=lambda file: sdk.v1.files.create({"file": file, "purpose": "x"})
    )


def slack(url, stack):
    from slack_sdk import WebClient

    sdk = WebClient("xoxb-token", base_url=url, retry_handlers=[])
    return SimpleNamespace(ask=sdk.auth_test, upload=lambda file: sdk.users_setPhoto(image=file))


def twilio(url, stack):
    from twilio.rest import Client

    sdk = Client("AC1", "token")
    sdk.api.base_url = url
    stack.callback(sdk.http_client.session.close)
    return SimpleNamespace(ask=sdk.messages.list)


@dataclass(frozen=True)
class Sdk:
    name: str
    connect: Callable
    answer: dict
    has_usage: bool = True
    has_upload: bool = False
    has_stream: bool = False
    has_helper: bool = False
    has_stream_usage: bool = False
    follows_headers: bool = False


SDKS = [
    Sdk("openai", openai, OPENAI, has_upload=True, has_stream=True, has_helper=True),
    Sdk("openai, `with_raw_response`", openai_raw, OPENAI, has_upload=True, follows_headers=True),
    Sdk("anthropic", anthropic, ANTHROPIC, has_upload=True, has_stream=True, has_helper=True),
    Sdk("langchain-openai", langchain, OPENAI, has_stream=True, has_stream_usage=True),
    Sdk("google-genai", google, GEMINI, has_stream=True, has_stream_usage=True),
    Sdk("ollama", ollama, OLLAMA, has_stream=True, has_stream_usage=True),
    Sdk("botocore, Bedrock", bedrock, BEDROCK, has_upload=True, follows_headers=True),
    Sdk("stripe", stripe, {"id": "1"}, has_usage=False, has_upload=True, follows_headers=True),
    Sdk("slack_sdk", slack, {"ok": True}, has_usage=False, has_upload=True, follows_headers=True),
    Sdk("twilio", twilio, {"messages": [], "next_page_uri": None}, has_usage=False),
]


def sdks_with(feature="name"):
    return pytest.mark.parametrize("sdk", [sdk for sdk in SDKS if getattr(sdk, feature)], ids=lambda sdk: sdk.name)


@pytest.fixture
def client(sdk, destination, monkeypatch):
    monkeypatch.setenv("LANGSMITH_TRACING", "false")
    with ExitStack() as stack:
        yield sdk.connect(destination.url, stack)


@pytest.fixture
def call(destination):
    adapters._pacers.clear()
    return partial(Throttle(rps=1_000, max_wait=10, repeatable=True).call, destination.url, key="key")


@pytest.fixture
def spend(destination):
    adapters._pacers.clear()
    throttle = Throttle(max_wait=0.3, destinations={"127.0.0.1": {"rps": 1_000, "budget": ["100 tokens/day"]}})
    return partial(throttle.call, destination.url, key="key")


def serve(destination, sdk, *statuses, headers=None, is_stream=False):
    """Answer with these errors, and then with successes."""
    for status in statuses:
        error = {"ok": False, "error": {"code": status, "message": "no"}}
        destination.responses.append(web.json_response(error, status=status, headers={"Retry-After": "0"}))

    async def respond(request):
        if not is_stream or sdk.answer is OLLAMA:
            return web.json_response(sdk.answer, headers=headers)
        name = "event: message_stop\n" if sdk.answer is ANTHROPIC else ""
        return web.Response(text=f"{name}data: {json.dumps(sdk.answer)}\n\n", content_type="text/event-stream")

    destination.always = respond


def calls_within_budget(send):
    """An estimate of 60 allows one call. Corrected to ten each, it allows five."""
    calls = 0
    with suppress(TurnTimeoutError):
        while calls < 9:
            send(cost={"tokens": 60})
            calls += 1
    return calls


@sdks_with()
def test_the_usage_of_a_success_is_counted(sdk, client, spend, destination):
    serve(destination, sdk)
    assert (5 if sdk.has_usage else 1) == calls_within_budget(partial(spend, client.ask))


@pytest.mark.parametrize("sdk", [sdk for sdk in SDKS if sdk.connect is bedrock])
def test_the_usage_in_the_headers_of_bedrock_is_counted(sdk, client, spend, destination):
    counts = {"X-Amzn-Bedrock-Input-Token-Count": "4", "X-Amzn-Bedrock-Output-Token-Count": "6"}
    serve(destination, sdk, headers=counts)
    assert 5 == calls_within_budget(lambda cost: spend(client.invoke, cost=cost)["body"].read())


@sdks_with()
def test_a_404_is_raised_and_holds_up_no_other_call(sdk, client, call, destination):
    serve(destination, sdk, 404)
    with pytest.raises(Exception, match=r"404|no"):
        call(client.ask)
    call(client.ask)
    assert 2 == len(destination.calls)


@sdks_with()
def test_a_429_is_waited_out(sdk, client, call, destination):
    serve(destination, sdk, 429, 429)
    with pytest.raises(Exception, match=r"429|no"):
        client.ask()
    call(client.ask)
    assert 3 == len(destination.calls)


@sdks_with("has_upload")
def test_an_upload_is_sent_once_unless_it_is_repeatable(sdk, client, call, destination):
    serve(destination, sdk, 429)
    with pytest.raises(Exception, match="repeatable=True"):
        call(partial(client.upload, io.BytesIO(b"~" * 5000)), repeatable=False)
    assert [5000] == [request.body.count(b"~") for request in destination.calls]


@sdks_with("has_upload")
def test_an_upload_that_is_opened_inside_the_function_is_repeated(sdk, client, call, destination, tmp_path):
    serve(destination, sdk, 429)
    (tmp_path / "file").write_bytes(b"~" * 5000)

    def upload():
        with (tmp_path / "file").open("rb") as file:
            return client.upload(file)

    call(upload)
    assert [5000, 5000] == [request.body.count(b"~") for request in destination.calls]


@sdks_with("has_helper")
def test_the_429_of_a_stream_helper_is_waited_out(sdk, client, call, destination):
    serve(destination, sdk, 429, is_stream=True)
    with call(client.helper) as stream:
        assert hasattr(stream, "until_done")
    assert 2 == len(destination.calls)


@pytest.mark.parametrize("way", ["call", "call_async", "wrap"])
@sdks_with("has_helper")
async def test_the_429_of_an_async_stream_helper_is_waited_out(sdk, way, destination):
    from anthropic import AsyncAnthropic
    from openai import AsyncOpenAI

    serve(destination, sdk, 429, is_stream=True)
    throttle = Throttle(rps=1_000, max_wait=10, repeatable=True)
    kind = AsyncOpenAI if sdk.connect is openai else AsyncAnthropic
    async with kind(api_key="key", base_url=destination.url, max_retries=0) as client:
        resource = client.chat.completions if sdk.connect is openai else client.messages
        helper = partial(resource.stream, model="m", max_tokens=5, messages=MESSAGES)
        opened = (
            throttle.wrap(destination.url)(helper)()
            if way == "wrap"
            else getattr(throttle, way)(destination.url, helper)
        )
        async with await opened if way == "call_async" else opened as stream:
            assert hasattr(stream, "until_done")
    assert 2 == len(destination.calls)


@pytest.mark.parametrize(
    ("sdk", "error"),
    [(SDKS[0], {"code": "rate_limit_exceeded"}), (SDKS[2], {"type": "overloaded_error"})],
    ids=["openai", "anthropic"],
)
def test_a_rejection_in_the_first_event_is_waited_out(sdk, error, client, call, destination):
    event = f"event: error\ndata: {json.dumps({'type': 'error', 'error': error})}\n\n"
    destination.responses.append(web.Response(text=event, content_type="text/event-stream"))
    serve(destination, sdk, is_stream=True)
    assert list(call(lambda: (event for event in client.stream())))
    assert 2 == len(destination.calls)


def test_the_graphql_limit_of_github_is_waited_out(call, destination):
    from github import Github

    limited = {"errors": [{"type": "RATE_LIMITED", "message": "API rate limit exceeded"}]}
    destination.responses.append(web.json_response(limited, headers={"Retry-After": "0"}))
    destination.responses.append(web.json_response({"data": {"viewer": "me"}}))
    with Github(
        base_url=destination.url, retry=None, seconds_between_requests=None, seconds_between_writes=None
    ) as sdk:
        _, answer = call(lambda: sdk.requester.graphql_query("{ viewer }", {}))
    assert {"data": {"viewer": "me"}} == answer


@sdks_with("has_stream")
def test_the_429_of_a_stream_is_waited_out(sdk, client, call, destination):
    serve(destination, sdk, 429, is_stream=True)
    assert list(call(client.stream))
    assert 2 == len(destination.calls)


@sdks_with("has_stream")
def test_the_usage_of_a_generator_is_counted(sdk, client, spend, destination):
    serve(destination, sdk, is_stream=True)
    assert (5 if sdk.has_stream_usage else 1) == calls_within_budget(lambda cost: list(spend(client.stream, cost=cost)))


@sdks_with()
def test_rate_headers_of_a_success_are_followed_if_the_result_has_them(sdk, client, call, destination):
    serve(destination, sdk, headers=USED_UP)
    with suppress(TurnTimeoutError):
        call(client.ask)
        call(client.ask)
    assert (1 if sdk.follows_headers else 2) == len(destination.calls)


@sdks_with()
def test_the_manual_says_what_these_tests_show(sdk):
    usage = {(True, True): "results, streams", (True, False): "results"}.get((sdk.has_usage, sdk.has_stream_usage), "")
    features = {"uploads": sdk.has_upload, "streams": sdk.has_stream, "`stream()`": sdk.has_helper}
    tested = ", ".join(name for name, has in features.items() if has)
    headers = "followed" if sdk.follows_headers else "need a transport"
    page = Path(__file__).parents[3] / "docs/outbound/calls.md"
    assert f"| {sdk.name} | {tested or '-'} | {usage or '-'} | {headers} |" in page.read_text(encoding="utf-8")
