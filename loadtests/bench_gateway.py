"""``ezthrottle gateway`` is cheap: it takes about 10 times the CPU of a plain nginx for a request, 3 times for a chunk.

The gateway checks keys, before an API and before a model server, where it also counts tokens. It holds 1,000
streams in 120 MB, loses no slot to clients that leave at random, and relays 200 MB each way without keeping them.
The regression bounds allow for the spread between runs: a fifth, mostly in the small figure of nginx.
"""

import asyncio
import logging
import random
import shutil
import sys
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from operator import truediv
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

import aiohttp
from aiohttp import web

from loadtests.harness.cores import awake
from loadtests.harness.reports import ANY_NOISE, SKIPPED, Report
from loadtests.harness.runner import run
from testsupport.helpers import nginx_user, raise_open_files, soon, unused_port
from testsupport.servers import Listening, create_key, gateway, listening

_EVENT: Final = b'data: {"id":"chatcmpl-1","model":"m","choices":[{"index":0,"delta":{"content":" word"}}]}\n\n'
_NGINX: Final = """daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
http {{ access_log off; client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t;
  scgi_temp_path t; upstream api {{ server 127.0.0.1:{upstream}; keepalive 64; }}
  server {{ listen 127.0.0.1:{port}; location / {{
    proxy_pass http://api; proxy_http_version 1.1; proxy_set_header Connection "";
    proxy_buffering off; }} }} }}"""

# In multiples of nginx's CPU time.
_CPU_GOALS = {"request": 10, "chunk": 3}
_CPU_BOUNDS = {"request": 13, "chunk": 3.6}


@dataclass(frozen=True, slots=True)
class Plan:
    """How much to measure."""

    rounds: int = 7
    requests: int = 1600
    events: int = 75  # of each of 40 streams, 50 a second
    streams: int = 1000
    leavers: int = 1500
    megabytes: int = 200


FULL: Final = Plan()


class Model:
    """The upstream. With ``is_model`` false it is an ordinary API."""

    is_model = False
    running = 0

    async def __call__(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.method == "GET":
            return web.json_response({"object": "list"} if self.is_model else {})
        self.running += 1
        try:
            size = sum([len(chunk) async for chunk in request.content.iter_any()])
            if not request.query:
                return web.json_response({"usage": {"prompt_tokens": 250, "completion_tokens": 5}})
            await (response := web.StreamResponse()).prepare(request)
            for _ in range(size >> 20):
                await response.write(bytes(2**20))
            for _ in range(int(request.query["events"])):
                await response.write(_EVENT)
                await asyncio.sleep(float(request.query.get("pause", 0.02)))
            return response
        finally:
            self.running -= 1


async def _measure(plan: Plan, folder: Path, report: Report, stack: AsyncExitStack) -> None:
    model = Model()
    upstream = unused_port()
    runner = web.ServerRunner(web.Server(model, handler_cancellation=True), shutdown_timeout=0.1)
    await runner.setup()
    stack.push_async_callback(runner.cleanup)
    await web.TCPSite(runner, "127.0.0.1", upstream, backlog=2048).start()
    headers = {"X-API-Key": create_key(folder, "anna")}
    connector = aiohttp.TCPConnector(limit=0)
    client = await stack.enter_async_context(aiohttp.ClientSession(headers=headers, connector=connector))

    async def start(*options: object) -> Listening:  # in a thread, because the gateway asks the upstream what it is
        return await asyncio.to_thread(stack.enter_context, gateway(folder, f"http://127.0.0.1:{upstream}", *options))

    async def post(server: Listening, query: str = "", times: int = 1) -> None:
        for _ in range(times):
            async with client.post(f"{server.url}/v1/completions{query}", data=b"word " * 200) as response:
                assert response.status == 200, await response.text()
                await response.read()

    def start_nginx() -> Listening:
        port = unused_port()
        (folder / "nginx.conf").write_text(_NGINX.format(upstream=upstream, port=port))
        options = ("-p", folder, "-c", "nginx.conf", "-g", nginx_user(folder))
        return stack.enter_context(listening(folder, port, "nginx", *options))

    servers = {"nginx, API": start_nginx(), "gateway, API": await start("--keys")}
    model.is_model = True
    (folder / "ezthrottle.toml").write_text('[inbound]\nusage_db = "usage.db"')
    servers["nginx, model server"] = start_nginx()
    servers["gateway, model server"] = large = await start("--keys", "--slots", plan.streams + 1)
    loads = {
        "request": (8, "", plan.requests // 8, 1),
        "chunk": (40, f"?events={plan.events}", 1, plan.events),
    }
    for unit, (clients, query, times, chunks) in loads.items():
        costs_us: dict[str, list[float]] = {name: [] for name in servers}
        for name, server in [*servers.items()] * plan.rounds:
            before_s = server.cpu_s()
            await asyncio.gather(*(post(server, query, times) for _ in range(clients)))
            costs_us[name].append((server.cpu_s() - before_s) * 1e6 / (clients * times * chunks))
        for name, costs in costs_us.items():
            # Each round against nginx's in the same round, because the machine's speed drifts.
            ratio = median(map(truediv, costs, costs_us[name.replace("gateway", "nginx")], strict=False))
            report.row(f"{unit}, {name}", median(costs), ratio)
            if name.startswith("gateway"):
                report.at_most(f"CPU for a {unit} / nginx, {name}", ratio, _CPU_BOUNDS[unit], goal=_CPU_GOALS[unit])

    async def body():
        for _ in range(plan.megabytes):
            yield bytes(2**20)
            sizes.append(large.megabytes())

    sizes = [large.megabytes()]
    received = 0
    async with client.post(f"{large.url}/v1/completions?events=0", data=body()) as response:
        async for chunk in response.content.iter_chunked(2**20):
            received += len(chunk)
            sizes.append(large.megabytes())
    report.exactly("MiB relayed each way", received / 2**20, plan.megabytes)
    report.at_most("growth of memory meanwhile, MB", max(sizes) - sizes[0], 20)

    streams: list[asyncio.Task[None]] = []
    for number in range(100, plan.streams + 1, 100):
        streams += [asyncio.create_task(post(large, "?events=99&pause=5")) for _ in range(100)]
        await soon(lambda number=number: model.running == number)
    report.at_most(f"MB with {plan.streams} open streams", large.megabytes(), 120)
    for stream in streams:
        stream.cancel()

    async def leave(after_s: float) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(post(small, "?events=5"), after_s)

    small = await start("--keys", "--slots", 9)
    chance = random.Random(1)
    for _ in range(plan.leavers // 20):
        await asyncio.gather(*(leave(chance.uniform(0, 0.15)) for _ in range(20)))
    await soon(lambda: not model.running)
    streams = [asyncio.create_task(post(small, "?events=99")) for _ in range(20)]
    await soon(lambda: model.running >= 8)
    await asyncio.sleep(0.5)
    report.exactly(f"slots of a customer after {plan.leavers} clients have left", model.running, 8)
    for stream in streams:
        stream.cancel()


def measure(plan: Plan) -> Report:
    async def main(folder: Path) -> None:
        async with AsyncExitStack() as stack:
            await _measure(plan, folder, report, stack)

    if shutil.which("nginx") is None:
        print("This benchmark needs nginx on the PATH.")
        sys.exit(SKIPPED)
    raise_open_files()
    logging.getLogger("aiohttp.server").disabled = True  # it reports the clients that leave
    report = Report("CPU time of the proxy's process", "for a", "µs", "÷ nginx", max_noise=ANY_NOISE)
    with TemporaryDirectory() as folder, awake():
        asyncio.run(main(Path(folder)))
    return report


if __name__ == "__main__":
    run(measure, FULL)
