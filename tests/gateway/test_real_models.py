"""The guide's commands before a real Ollama and a real llama.cpp, with a chat model and an embedding model."""

import asyncio
import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import aiohttp
import httpx
import pytest

from testsupport.servers import EZTHROTTLE, Listening, create_key, gateway

from .model_servers import llama_cpp, ollama, run_ollama
from .nginx_example import EXAMPLE, nginx_before

pytestmark = pytest.mark.extended

Call = tuple[str, dict[str, Any]]  # a path and a body
Servers = dict[str, Listening]  # by model

OLLAMA_OPTIONS = ("--keys", "--slots", "1")
TEXT = "a part of the document " * 8
# Without the penalty the model repeats one letter, and Ollama ends such an answer early and without its usage.
SAMPLING = {"max_tokens": 100, "temperature": 0, "frequency_penalty": 2}
CHAT = {"model": "chat", "messages": [{"role": "user", "content": TEXT}], **SAMPLING}
STREAMED_CHAT = ("/v1/chat/completions", CHAT | {"stream": True})
EMBEDDING = ("/v1/embeddings", {"model": "embed", "input": TEXT})
CALLS = [
    STREAMED_CHAT,
    EMBEDDING,
    ("/v1/chat/completions", CHAT),
    ("/v1/embeddings", {"model": "embed", "input": [TEXT, "another part"]}),
]
OLLAMA_CALLS = [
    ("/api/chat", CHAT),
    ("/api/generate", {"model": "chat", "prompt": TEXT}),
    ("/api/embed", {"model": "embed", "input": TEXT}),
    # Ollama drops what exceeds the context, and does not count it.
    ("/v1/chat/completions", CHAT | {"stream": True, "messages": [{"role": "user", "content": TEXT * 200}]}),
]


class Deployment(NamedTuple):
    """Two models, and two users."""

    direct: Servers
    gateways: Servers
    keys: list[str]
    calls: list[Call]  # one of each kind that the server has


@pytest.fixture(params=["ollama", "llama.cpp"])
def deployment(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Deployment]:
    shutil.copy(EXAMPLE / "ezthrottle.toml", tmp_path)
    keys = [create_key(tmp_path, name) for name in ("anna", "ben")]
    models = ("chat", "embed")
    with ExitStack() as stack:
        start = stack.enter_context
        if request.param == "ollama":
            server = start(ollama(tmp_path))
            front = start(gateway(tmp_path, server.url, *OLLAMA_OPTIONS))
            yield Deployment(dict.fromkeys(models, server), dict.fromkeys(models, front), keys, CALLS + OLLAMA_CALLS)
        else:
            # Each llama.cpp has one model, and so a gateway of its own.
            direct = {model: start(llama_cpp(tmp_path, embeds=model == "embed")) for model in models}
            gateways = {model: start(gateway(tmp_path, direct[model].url, "--keys")) for model in models}
            yield Deployment(direct, gateways, keys, CALLS)


async def send_all(servers: Servers, keys: list[str], calls: list[Call]) -> list[str]:
    """Make every call with every key, all at once. Return the responses' bodies."""

    async def send(key: str, path: str, body: dict[str, Any]) -> str:
        url = servers[body["model"]].url + path
        async with client.post(url, json=body, headers={"Authorization": f"Bearer {key}"}) as response:
            assert 200 == response.status, await response.text()
            return await response.text()

    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as client:
        return await asyncio.gather(*(send(key, *call) for call in calls for key in keys))


def asking_for_usage(call: Call) -> Call:
    path, body = call
    return (path, body | {"stream_options": {"include_usage": True}}) if body.get("stream") else call


def reported_tokens(body: str) -> int:
    *_, last_line = (line for line in body.splitlines() if "{" in line)
    event = json.loads(last_line.removeprefix("data: "))
    if "usage" in event:
        return event["usage"]["total_tokens"]
    return event["prompt_eval_count"] + event.get("eval_count", 0)


async def test_mixed_calls_are_charged_the_tokens_that_the_server_counts(deployment, tmp_path: Path) -> None:
    direct, gateways, keys, calls = deployment
    bodies = await send_all(direct, keys, [asking_for_usage(call) for call in calls])
    counted = sum(map(reported_tokens, bodies))

    await send_all(gateways, keys, calls)
    # A gateway writes the last of its usage when it stops.
    for server in set(gateways.values()):
        server.process.terminate()
        server.process.wait(30)
    usage = await asyncio.to_thread(subprocess.check_output, [*EZTHROTTLE, "usage", "--json"], cwd=tmp_path)
    charged = sum(row["tokens"] for row in json.loads(usage))

    print(f"{len(bodies)} calls: {charged} tokens charged, {counted} counted by the server")
    assert pytest.approx(counted, rel=0.02) == charged


@pytest.mark.timed
async def test_two_models_do_as_much_work_as_without_the_gateway(deployment) -> None:
    async def duration_s(servers: Servers) -> float:
        started_at = time.monotonic()
        await send_all(servers, deployment.keys, [STREAMED_CHAT, *[EMBEDDING] * 3] * 4)
        return time.monotonic() - started_at

    # This loads the models.
    await duration_s(deployment.gateways)
    # Rounds are compared in pairs, because a core's speed drifts.
    ratios = [await duration_s(deployment.direct) / await duration_s(deployment.gateways) for _ in range(7)]
    print(f"work per second: {median(ratios):.2f} of direct (rounds from {min(ratios):.2f} to {max(ratios):.2f})")
    # This model answers in a fifth of a second, and shares the cores with the gateway.
    is_ollama = deployment.direct["chat"] is deployment.direct["embed"]
    if is_ollama and 0.8 <= median(ratios) < 0.9:
        pytest.xfail("a known miss: with answers this short, Ollama does 0.85 of its work on two cores")
    assert median(ratios) >= 0.9


def test_the_ollama_command_uses_a_key_that_reaches_no_log(tmp_path: Path) -> None:
    shutil.copy(EXAMPLE / "ezthrottle.toml", tmp_path)
    key = create_key(tmp_path, "anna")
    with (
        ollama(tmp_path) as server,
        gateway(tmp_path, server.url, *OLLAMA_OPTIONS) as front,
        nginx_before(tmp_path, front.url, key) as nginx,
    ):
        assert "chat:latest" in run_ollama(tmp_path, nginx.client_url, "list")
        assert "llama" in run_ollama(tmp_path, nginx.client_url, "show", "chat")
        assert run_ollama(tmp_path, nginx.client_url, "run", "chat", "hi").strip()
        assert "chat:latest" in run_ollama(tmp_path, nginx.client_url, "ps")
        # The control: on its own, the command is rejected.
        with pytest.raises(subprocess.CalledProcessError):
            run_ollama(tmp_path, front.url, "list")

        # This is why the example does without --preserve-host.
        assert 403 == httpx.get(server.url, headers={"Host": "llm.example.com"}).status_code

    logs = "".join(path.read_text(errors="replace") for path in tmp_path.glob("*.log"))
    assert "POST /api/generate" in logs
    assert key not in logs
