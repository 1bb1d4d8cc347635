"""Generated exchanges look the same with and without the gateway, on both sides, apart from the headers listed here."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from ezthrottle_provider.gateway.server import make_runner

from .generated_http import Exchange, Received, ScriptedClient, ScriptedUpstream
from .harness import GatewayHarness

OF_ONE_CONNECTION = {b"connection", b"transfer-encoding", b"upgrade", b"http2-settings"}
MAY_DIFFER = {
    "request": {*OF_ONE_CONNECTION, b"host", b"expect", b"x-forwarded-for", b"x-forwarded-host", b"x-forwarded-proto"},
    "response": {
        *OF_ONE_CONNECTION,
        b"x-ezthrottle-rps",
        b"x-ezthrottle-max-concurrent",
        b"x-ezthrottle-account-queue",
    },
}


def comparable(side: str, received: Received) -> dict[str, Any]:
    """Return the parts of a message that must not differ. A header has its values in their order."""
    parts = asdict(received)
    # A 304 has no body, whatever length it states.
    ignored = MAY_DIFFER[side] | ({b"content-length"} if received.start == 304 else set())
    for name, value in parts.pop("headers"):
        if name not in ignored:
            parts.setdefault(name.decode(), []).append(value)
    return {f"{side} {part}": value for part, value in parts.items()}


async def differences(harness: GatewayHarness, seeds: range, fault: Any = None) -> dict[str, list[int]]:
    """Return each part that differs, with the seeds for which it does. ``fault`` changes the gateway's messages."""
    upstream = ScriptedUpstream()
    server = await asyncio.start_server(upstream.serve, "127.0.0.1", 0)
    harness.stack.callback(server.close)
    port = server.sockets[0].getsockname()[1]
    gateway = await harness.gateway(f"http://127.0.0.1:{port}", slots=8)
    if fault is not None:
        gateway.config.loaded_app = with_fault(gateway.app, fault)

    clients = [ScriptedClient(port), ScriptedClient(gateway.port)]
    for client in clients:
        harness.stack.callback(client.close)

    async def observe(client: ScriptedClient) -> dict[str, Any]:
        response = await client.send(upstream.exchange)
        is_own_error = (b"content-type", b"application/problem+json") in response.headers
        assert not is_own_error, f"seed {seed}: {response.body}"
        return comparable("response", response) | comparable("request", await upstream.requests.get())

    found: dict[str, list[int]] = {}
    for seed in seeds:
        upstream.exchange = Exchange(seed)
        direct, relayed = [await asyncio.wait_for(observe(client), 60.0) for client in clients]
        assert direct["response is_complete"]
        for part in direct | relayed:
            if direct.get(part) != relayed.get(part):
                found.setdefault(part, []).append(seed)
    return found


def with_fault(app: Any, fault: Any) -> Any:
    async def faulty(scope, receive, send) -> None:
        async def faulty_receive():
            return fault(await receive())

        await app(fault(scope), faulty_receive, lambda message: send(fault(message)))

    return faulty


@pytest.mark.slow
async def test_generated_exchanges_differ_only_in_the_listed_headers(harness: GatewayHarness) -> None:
    assert {} == await differences(harness, range(200))


@pytest.mark.slow
@pytest.mark.parametrize("count", [100, pytest.param(3000, marks=pytest.mark.extended)])
def test_the_same_holds_on_the_event_loop_of_the_command(count: int, tmp_path: Path, monkeypatch) -> None:
    async def run() -> dict[str, list[int]]:
        async with AsyncExitStack() as stack:
            return await differences(GatewayHarness(stack), range(200, 200 + count))

    monkeypatch.setenv("EZTHROTTLE_STATE_DIR", str(tmp_path))
    with make_runner() as runner:
        assert {} == runner.run(run())


async def test_control_a_proxy_that_loses_repeated_headers_and_changes_bytes_is_found(harness: GatewayHarness) -> None:
    def fault(message: dict[str, Any]) -> dict[str, Any]:
        if "headers" in message:
            return {**message, "headers": list(dict(message["headers"]).items())}
        if "body" in message:
            return {**message, "body": message["body"].replace(b"\r", b"\n")}
        return message

    found = await differences(harness, range(30), fault)
    assert {"request cookie", "request body", "response set-cookie", "response body"} <= set(found)
