"""Browsers and the clients of model servers can read why the gateway has refused a request."""

import pytest

from ezthrottle_provider.gateway.error_format import render_refusal
from ezthrottle_provider.inbound.refusals import UPLOAD_TOO_SLOW, build_refusal
from ezthrottle_provider.keys.keyring import Keyring

from .harness import GatewayHarness

ONE_REQUEST = {"routes": [{"path": "/*", "quota": "1/day"}]}


@pytest.mark.extended
@pytest.mark.parametrize("name", ["openai", "anthropic"])
async def test_an_sdk_shows_the_reason(harness: GatewayHarness, keys: Keyring, name: str) -> None:
    sdk = pytest.importorskip(name)
    _, key = keys.create("anna")
    gateway = await harness.gateway((await harness.upstream()).url, keys=keys, config=ONE_REQUEST)
    await gateway.status("/a", f"X-API-Key: {key}")

    for api_key, reason in [("wrong", "send a valid API key"), (key, "quota is used up. Try again in")]:
        async with sdk.AsyncClient(
            base_url=f"http://127.0.0.1:{gateway.port}", api_key=api_key, max_retries=0
        ) as client:
            with pytest.raises(sdk.APIStatusError, match=reason):
                await client.models.list()


@pytest.mark.parametrize(("path", "error_type"), [("/api/chat", str), ("/v1/messages", dict), ("/api/v1/chat", dict)])
async def test_an_error_has_cors_headers_and_the_form_of_its_api(harness: GatewayHarness, path, error_type) -> None:
    gateway = await harness.gateway((await harness.upstream()).url, config=ONE_REQUEST, max_body=1)
    await gateway.status(path)
    for status, body in [(429, b""), (413, b"ab")]:
        async with gateway.client.post(path, data=body, headers={"origin": "https://app.example"}) as response:
            problem = await response.json()
        assert (status, error_type) == (problem["status"], type(problem["error"]))
        assert "*" == response.headers["access-control-allow-origin"]
        assert "retry-after" in response.headers["access-control-expose-headers"]


@pytest.mark.parametrize("refusal", [UPLOAD_TOO_SLOW, build_refusal("draining", wait_s=1, status=503)])
def test_a_refusal_keeps_the_origin_that_the_upstream_allows(refusal) -> None:
    allowed = (b"access-control-allow-origin", b"https://app.example")
    rendered = render_refusal({"path": "/"}, refusal.instead_of([allowed]))
    assert [allowed] == [pair for pair in rendered.headers if pair[0] == allowed[0]]
    assert b'"message":' in rendered.body


def test_the_ollama_command_gets_a_body_that_it_can_parse() -> None:
    scope = {"path": "/api/chat", "headers": [(b"user-agent", b"ollama/0.24.0 (amd64 linux) Go/go1.26")]}
    assert b'"status"' not in render_refusal(scope, build_refusal("quota", wait_s=1)).body
