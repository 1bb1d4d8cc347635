"""The command in front of a real llama.cpp, with the openai SDK as it is, and in front of an API in Node."""

import asyncio
import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING

import aiohttp
import pytest

from testsupport.helpers import unused_port
from testsupport.servers import EZTHROTTLE, Listening, create_key, gateway, listening

from .model_servers import llama_cpp

if TYPE_CHECKING:
    import openai

pytestmark = [pytest.mark.extended, pytest.mark.timed]

CHAT_REQUEST = {"model": "tiny", "messages": [{"role": "user", "content": "hi"}], "extra_body": {"ignore_eos": True}}
# Four database connections, and 50 ms of one for each request.
NODE_API = """
let free = 4; const waiting = [];
const next = () => { while (free && waiting.length) { free--; setTimeout(waiting.shift(), 50); } };
require("http").createServer((request, response) => {
  response.setHeader("X-EZTHROTTLE-Customer", request.headers["x-api-key"] ?? "nobody");
  waiting.push(() => { free++; response.end("done"); next(); });
  next();
}).listen(process.argv[1], "127.0.0.1");
"""


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Listening]:
    with llama_cpp(tmp_path_factory.mktemp("llama")) as server:
        yield server


async def complete_chat(client: openai.AsyncOpenAI, tokens: int) -> tuple[float, int]:
    """Return the seconds until the first token, and the tokens by the server's own count."""
    started_at = time.monotonic()
    first_s = 0.0
    timings = {}
    async for chunk in await client.chat.completions.create(**CHAT_REQUEST, max_tokens=tokens, stream=True):
        first_s = first_s or time.monotonic() - started_at
        timings = getattr(chunk, "timings", timings)
    return first_s, timings["cache_n"] + timings["prompt_n"] + timings["predicted_n"]


def client_of(server: Listening, key: str) -> openai.AsyncOpenAI:
    import openai  # here, because it takes a second in each process that collects the tests

    return openai.AsyncOpenAI(base_url=f"{server.url}/v1", api_key=key, max_retries=0)


async def test_a_second_user_of_llama_cpp_is_served_sooner_and_no_throughput_is_lost(llama, tmp_path: Path) -> None:
    async def beside_a_flood(server: Listening) -> tuple[float, float]:
        async with client_of(server, keys[0]) as flooder, client_of(server, keys[1]) as second:
            before_s = llama.cpu_s()
            flood = [asyncio.create_task(complete_chat(flooder, 24)) for _ in range(30)]
            await asyncio.wait(flood, return_when=asyncio.FIRST_COMPLETED)  # by then all have been sent
            first_s, _ = await complete_chat(second, 24)
            await asyncio.gather(*flood)
            return first_s, 31 * 24 / (llama.cpu_s() - before_s)

    keys = [create_key(tmp_path, name) for name in ("anna", "ben")]
    with gateway(tmp_path, llama.url, "--keys") as gateway_server:
        rounds = [(*await beside_a_flood(llama), *await beside_a_flood(gateway_server)) for _ in range(7)]
    direct_s, _, fair_s, _ = map(median, zip(*rounds, strict=True))
    throughput = median(fair / direct for _, direct, _, fair in rounds)  # within each round: a core's speed drifts
    print(f"first token {fair_s:.2f} s, direct {direct_s:.2f} s; tokens per CPU second {throughput:.2f} of direct")
    assert direct_s >= 5 * fair_s
    assert throughput >= 0.9


async def test_200_calls_to_llama_cpp_all_succeed_and_are_charged_its_own_count(llama, tmp_path: Path) -> None:
    def usage() -> list[tuple[int, int]]:
        rows = json.loads(subprocess.check_output([*EZTHROTTLE, "usage", "--json"], cwd=tmp_path))
        return [(row["requests"], row["tokens"]) for row in rows]

    (tmp_path / "ezthrottle.toml").write_text('[inbound]\nusage_db = "usage.db"')
    key = create_key(tmp_path, "anna")
    with gateway(tmp_path, llama.url, "--keys") as gateway_server:
        async with client_of(gateway_server, key) as client:
            tokens = sum(count for _, count in await asyncio.gather(*(complete_chat(client, 3) for _ in range(200))))
            tokens += (await client.chat.completions.create(**CHAT_REQUEST, max_tokens=5)).usage.total_tokens
        gateway_server.process.terminate()
        gateway_server.process.wait(30)
    assert [(201, tokens)] == usage()


@pytest.mark.parametrize("options", [[], ["--slots", 4], None], ids=["nothing set", "slots", "control: direct"])
async def test_a_quiet_customer_of_a_node_api_is_isolated_from_a_flood(options, tmp_path: Path) -> None:
    async def latencies_s(name: str, number: int, pause_s: float) -> list[float]:
        found = []
        for _ in range(number):
            started_at = time.monotonic()
            async with client.get(server.url, headers={"X-API-Key": name}) as response:
                assert name == "flood" or 200 == response.status
            found.append(time.monotonic() - started_at)
            await asyncio.sleep(pause_s)
        return sorted(found)

    node = shutil.which("node") or pytest.skip("there is no node on PATH")
    port = unused_port()
    with (
        listening(tmp_path, port, node, "-e", NODE_API, port) as api,
        gateway(tmp_path, api.url, *options or ()) as gateway_server,
    ):
        server = api if options is None else gateway_server
        async with aiohttp.ClientSession() as client:
            alone = await latencies_s("quiet", 40, 0.05)
            flood = asyncio.gather(*(latencies_s("flood", 10_000, 0) for _ in range(60)))
            beside = await latencies_s("quiet", 5 if options is None else 100, 0.05)
            flood.cancel()
            with suppress(asyncio.CancelledError):
                await flood
    alone_s, beside_s = (found[len(found) * 9 // 10] for found in (alone, beside))
    print(f"p90: {alone_s:.3f} s alone, {beside_s:.3f} s beside the flood")
    assert (options is not None) == (beside_s <= 1.5 * alone_s + 0.05)
