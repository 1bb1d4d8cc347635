"""The SDKs of OpenAI, Anthropic and Stripe through our transports: no call fails that succeeds without them."""

import json
from collections.abc import Callable
from typing import Any

import pytest
import requests
from aiohttp import web

from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.requests import EZThrottleAdapter
from testsupport.outbound.fake_api import API, api

pytestmark = pytest.mark.extended  # importing the SDKs takes seconds

FAST = {"rps": 10_000, "answer_429": True}


def get_by_openai(url: str, throttled: bool) -> object:
    import openai

    client = openai.DefaultHttpxClient(transport=EZThrottleTransport(**FAST)) if throttled else None
    with openai.OpenAI(api_key="sk-1", base_url=url, http_client=client) as sdk:
        return sdk.models.retrieve("gpt-4o", timeout=20).id


def create_by_openai(url: str, throttled: bool) -> object:
    import openai

    client = openai.DefaultHttpxClient(transport=EZThrottleTransport(**FAST)) if throttled else None
    with openai.OpenAI(api_key="sk-1", base_url=url, http_client=client) as sdk:
        return sdk.embeddings.create(model="m", input="text", timeout=20).model


def create_by_anthropic(url: str, throttled: bool) -> object:
    import anthropic

    client = anthropic.DefaultHttpxClient(transport=EZThrottleTransport(**FAST)) if throttled else None
    with anthropic.Anthropic(api_key="sk-1", base_url=url, http_client=client) as sdk:
        payload = [{"role": "user", "content": "hello"}]
        return sdk.messages.create(model="m", max_tokens=5, messages=payload, timeout=20).content[0].text


def create_by_stripe(url: str, throttled: bool) -> object:
    import stripe

    with requests.Session() as session:
        if throttled:
            session.mount("http://", EZThrottleAdapter(**FAST))
        http = stripe.RequestsClient(session=session)
        sdk = stripe.StripeClient("sk_test_1", http_client=http, base_addresses={"api": url}, max_network_retries=2)
        return sdk.v1.customers.create({"email": "a@example.com"}).email


RESPONSE_BODY = {
    "id": "gpt-4o",
    "object": "list",
    "model": "m",
    "data": [{"embedding": [0.5], "index": 0, "object": "embedding"}],
    "usage": {"prompt_tokens": 1, "total_tokens": 1, "input_tokens": 1, "output_tokens": 1},
    "type": "message",
    "role": "assistant",
    "content": [{"type": "text", "text": "hello"}],
    "email": "a@example.com",
}


async def abort_connection(request: web.Request) -> web.StreamResponse:
    assert request.transport is not None
    request.transport.abort()
    return web.Response()


def error_response(status: int, **headers: str) -> Callable[[], web.Response]:
    names = {name.replace("_", "-"): value for name, value in headers.items()}
    return lambda: web.json_response({"error": {"message": "no", "type": "x"}}, status=status, headers=names)


FAULTS: dict[str, list[Any]] = {
    "refused": [error_response(429, retry_after="0")],
    "refused for long": [error_response(429, retry_after="1")],
    "overloaded": [error_response(529)],
    "error": [error_response(500)],
    "errors": [error_response(500), error_response(503, retry_after="1")],
    "conflict": [error_response(409)],
    "late": [error_response(408)],
    "should retry": [error_response(400, x_should_retry="true", stripe_should_retry="true")],
    "should not retry": [error_response(500, x_should_retry="false", stripe_should_retry="false")],
    "connection aborted": [lambda: abort_connection],
}


@pytest.mark.parametrize("call", [get_by_openai, create_by_openai, create_by_anthropic, create_by_stripe])
def test_transport_fails_no_call_that_the_plain_sdk_completes(call: Callable[[str, bool], object]) -> None:
    def outcome(destination: API, fault: str, *, throttled: bool) -> object:
        destination.responses.extend(make() for make in FAULTS[fault])
        try:
            return call(destination.url, throttled)
        except Exception as error:
            return type(error)
        finally:
            destination.responses.clear()

    async def serve(request: web.Request) -> web.Response:
        return web.Response(text=json.dumps(RESPONSE_BODY), content_type="application/json")

    for fault in FAULTS:
        with api() as destination:
            destination.always = serve
            plain, throttled = (outcome(destination, fault, throttled=throttled) for throttled in (False, True))
        assert isinstance(plain, type) or plain == throttled, fault


async def streamed(request: web.Request) -> web.StreamResponse:
    """Respond with server-sent events, in the format of the calling SDK."""
    payload = await request.json()
    headers = {"Content-Type": "text/event-stream", "x-ratelimit-limit-tokens": "90000"}
    headers |= {"x-ratelimit-remaining-tokens": "89000", "x-ratelimit-reset-tokens": "1s"}
    response = web.StreamResponse(headers=headers)
    await response.prepare(request)
    if request.path.endswith("/messages"):
        message = {**RESPONSE_BODY, "id": "msg_1", "content": [], "stop_reason": None, "stop_sequence": None}
        text = {"type": "text_delta", "text": "hello"}
        events = [
            {"type": "message_start", "message": message},
            {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
            {"type": "content_block_delta", "index": 0, "delta": text},
            {"type": "content_block_stop", "index": 0},
            {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 7}},
            {"type": "message_stop"},
        ]
    else:
        head = {"id": "x", "object": "chat.completion.chunk", "created": 1, "model": payload["model"]}
        choice = {"index": 0, "delta": {"content": "hello"}, "finish_reason": None}
        usage = {"prompt_tokens": 3, "completion_tokens": 7, "total_tokens": 10}
        events = [{**head, "choices": [choice]}, {**head, "choices": [], "usage": usage}]
    for event in events:
        name = f"event: {event['type']}\n" if "type" in event else ""
        await response.write(f"{name}data: {json.dumps(event)}\n\n".encode())
    await response.write(b"" if request.path.endswith("/messages") else b"data: [DONE]\n\n")
    return response


async def test_async_sdks_stream_through_the_transport(destination: API) -> None:
    import anthropic
    import openai

    destination.always = streamed
    payload = [{"role": "user", "content": "hello"}]
    transport = AsyncEZThrottleTransport(**FAST)
    http = openai.DefaultAsyncHttpxClient(transport=transport)
    async with openai.AsyncOpenAI(api_key="k", base_url=destination.url, http_client=http) as sdk:
        stream = await sdk.chat.completions.create(model="m", messages=payload, max_tokens=9, stream=True)
        assert "hello" == "".join([chunk.choices[0].delta.content async for chunk in stream if chunk.choices])
    [key] = transport._core.pacer._keys.values()
    assert {quota.unit: left for quota, left in key.budgets.left(0.0)}["tokens"] > 80_000

    http = anthropic.DefaultAsyncHttpxClient(transport=AsyncEZThrottleTransport(**FAST))
    sdk = anthropic.AsyncAnthropic(api_key="k", base_url=destination.url, http_client=http)
    async with sdk, sdk.messages.stream(model="m", messages=payload, max_tokens=9) as stream:
        assert "hello" == "".join([text async for text in stream.text_stream])
