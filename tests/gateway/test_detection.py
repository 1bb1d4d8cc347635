"""An upstream that asks for its own key: a model server stays closed, and an ordinary API stays open."""

from typing import Any

import pytest
from aiohttp import web

from ezthrottle_provider.gateway.detection import Kind

from .harness import GatewayHarness, RunningGateway

KEY = "the-servers-own-key"
LLAMA_ERROR = {"message": "Invalid API Key", "type": "authentication_error", "code": 401}


async def upstream_with_key(
    harness: GatewayHarness, *, pages: dict[str, Any] | None = None, error: Any = "Unauthorized", status: int = 401
) -> str:
    """Start a server that shows only these pages without its key, and return its URL."""

    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        if page := (pages or {}).get(request.path):
            return web.Response(text=page) if isinstance(page, str) else web.json_response(page)
        if request.headers.get("authorization") == f"Bearer {KEY}":
            return web.json_response({"object": "list"})
        return web.json_response({"error": error}, status=status)

    upstream = await harness.upstream(handler)
    upstream.probe_responses = None
    return upstream.url


async def open_paths(gateway: RunningGateway) -> list[str]:
    paths = ("/v1/chat/completions", "/orders", "/pause", "/api/delete")
    return [path for path in paths if await gateway.status(path, f"Authorization: Bearer {KEY}", method="POST") == 200]


@pytest.mark.parametrize(
    ("server", "gateways_key"),
    [
        ({"pages": {"/metrics": "python_info 1\nvllm:num_requests_running 0\n"}}, ""),
        ({"pages": {"/openapi.json": {"paths": {"/v1/models": {}, "/v1/chat/completions": {}}}}}, "wrong"),
        ({"error": LLAMA_ERROR}, ""),
        ({}, KEY),
    ],
    ids=["vLLM", "vLLM without metrics", "llama.cpp", "behind a proxy"],
)
async def test_a_model_server_with_its_own_key_has_only_inference_open(
    harness: GatewayHarness, server: dict[str, Any], gateways_key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("EZTHROTTLE_UPSTREAM_KEY", gateways_key)
    gateway = await harness.gateway(await upstream_with_key(harness, **server), slots=2)
    assert ["/v1/chat/completions"] == await open_paths(gateway)
    assert 401 == await gateway.status("/v1/chat/completions", method="POST"), "the gateway lends its key to nobody"


@pytest.mark.parametrize("status", [401, 403, 429, 500])
async def test_an_unidentified_upstream_has_only_known_admin_paths_closed(
    harness: GatewayHarness, status: int, caplog
) -> None:
    gateway = await harness.gateway(await upstream_with_key(harness, status=status))
    assert ["/v1/chat/completions", "/orders"] == await open_paths(gateway)
    assert "--kind" in caplog.text


async def test_control_a_server_without_a_list_of_models_has_all_paths_open(harness: GatewayHarness) -> None:
    gateway = await harness.gateway(await upstream_with_key(harness, status=404))
    assert 4 == len(await open_paths(gateway))


@pytest.mark.parametrize(
    ("options", "count"),
    [({"kind": Kind.MODEL}, 1), ({"config": {"open_paths": ["/pause"]}}, 3), ({"kind": Kind.API}, 4)],
)
async def test_kind_and_open_paths_override_the_detection(
    harness: GatewayHarness, options: dict[str, Any], count: int
) -> None:
    gateway = await harness.gateway(await upstream_with_key(harness), **options)
    assert count == len(await open_paths(gateway))
