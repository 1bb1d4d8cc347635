"""examples/gateway: its configs in a real nginx, and the commands of its Dockerfile without a container."""

import asyncio
import json
import re
import shutil
import subprocess
import sys

import aiohttp
import httpx
import pytest
from aiohttp import web

from testsupport.helpers import ROOT
from testsupport.servers import create_key, gateway

from .harness import echo, hang
from .nginx_example import EXAMPLE, nginx_before


@pytest.fixture
async def upstream(harness):
    return await harness.upstream(echo)


@pytest.fixture
async def nginx(harness, upstream, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    running = await harness.gateway(upstream.url, config=shutil.copy(EXAMPLE / "ezthrottle.toml", tmp_path))
    with nginx_before(tmp_path, f"http://127.0.0.1:{running.port}", "key-of-anna") as server:
        yield server


@pytest.fixture
async def client(nginx):
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=nginx.tls)) as session:
        yield session


async def test_nginx_replaces_what_a_client_says_about_itself(upstream, nginx, client):
    names = ("X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "X-Real-IP", "Forwarded")
    async with client.get(nginx.public_url, headers=dict.fromkeys(names, "claimed")) as response:
        assert 200 == response.status
    assert b"claimed" not in b" ".join(upstream.headers.values())
    assert nginx.public_url.encode() == b"%(x-forwarded-proto)b://%(x-forwarded-host)b" % upstream.headers


async def test_both_configs_pass_a_chunk_on_before_the_response_ends(upstream, nginx, client):
    upstream.handler = hang
    async with client.get(f"{nginx.client_url}/stream") as response:
        assert b"first" == await response.content.readexactly(5)


async def test_nginx_passes_websockets_on(upstream, nginx, client):
    async def greet(request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        await socket.send_str("hello")
        await socket.receive()
        return socket

    upstream.handler = greet
    async with client.ws_connect(nginx.public_url) as socket:
        assert "hello" == await socket.receive_str()


async def test_the_client_config_adds_the_key_but_not_for_web_pages(upstream, nginx, client):
    for status, headers in [(200, {}), (403, {"Origin": "https://example.com"}), (403, {"Host": "example.com"})]:
        async with client.get(nginx.client_url, headers=headers) as response:
            assert status == response.status
    assert b"Bearer key-of-anna" == upstream.headers[b"authorization"]


def instructions(name, folder=EXAMPLE):
    return re.findall(rf"^{name} (.+)$", (folder / "Dockerfile").read_text(), flags=re.MULTILINE)


def test_the_dockerfile_copies_the_sources_of_the_wheel_and_its_config():
    *sources, config = instructions("COPY")
    # tests/packaging builds the wheel from what the Dockerfile of examples/fleet copies.
    assert instructions("COPY", ROOT / "examples" / "fleet")[:-1] == sources
    assert EXAMPLE / "ezthrottle.toml" == ROOT / config.split()[0]


@pytest.mark.extended
async def test_the_command_of_the_dockerfile_serves_a_key_and_passes_its_health_check(upstream, tmp_path):
    _, _, *options = json.loads(*instructions("CMD"))
    _, _, health_check = json.loads(*instructions("HEALTHCHECK CMD"))
    shutil.copy(EXAMPLE / "ezthrottle.toml", tmp_path)

    def run_container():
        key = create_key(tmp_path, "anna")
        with gateway(tmp_path, upstream.url, *options) as server:
            assert 401 == httpx.get(server.url).status_code
            assert 200 == httpx.get(server.url, headers={"X-API-Key": key}).status_code
            assert "http://127.0.0.1:4100" in health_check
            code = health_check.replace("http://127.0.0.1:4100", server.url)
            subprocess.run([sys.executable, "-c", code], check=True)

    await asyncio.to_thread(run_container)
