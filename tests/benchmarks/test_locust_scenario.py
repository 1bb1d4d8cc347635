"""The Locust scenario, pointed at an API that knows nothing of this library."""

import subprocess
import sys
from collections.abc import Iterator

import pytest
from aiohttp import web

from testsupport.helpers import ROOT
from testsupport.outbound.fake_api import API, api

OPTIONS = (
    *("--headless", "--only-summary", "--run-time", "6s", "--calm-seconds", "2", "--onset-seconds", "0"),
    *("--method", "post", "--body", '{"q": 1}', "--path", "/items/{1-2}", "--flood-path", "/export/{1-9}"),
    *("--key-header", "Authorization: Bearer {key}", "--flood-key", "secret-a", "--quiet-keys", "secret-b, secret-c"),
    *("--flood-connections", "4", "--quiet-users", "2"),
)


@pytest.fixture
def fake_api() -> Iterator[API]:
    """An API with bearer tokens that rejects some of the flood, without a Retry-After."""

    async def respond(request: web.Request) -> web.Response:
        if request.path == "/moved":
            return web.Response(status=302, headers={"Location": "/items/1"})
        keys = ["Bearer secret-a"] if request.path.startswith("/export") else ["Bearer secret-b", "Bearer secret-c"]
        if request.headers.get("Authorization") not in keys:
            return web.Response(status=401)
        if (request.method, await request.json()) != ("POST", {"q": 1}):
            return web.Response(status=400)
        return web.Response(status=429 if request.path == "/export/1" else 200)

    with api() as made:
        made.always = respond
        yield made


def run_locust(fake_api: API, *options: str) -> tuple[int, str]:
    command = [sys.executable, "-m", "locust", "-f", ROOT / "loadtests" / "noisy_neighbour.py", "--host", fake_api.url]
    done = subprocess.run([*command, *OPTIONS, *options], capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr
    assert "secret-" not in output
    assert "Traceback" not in output
    return done.returncode, output


@pytest.mark.timed
@pytest.mark.parametrize(
    ("options", "expected_code", "text"),
    [
        ("", 0, "flood, rejected"),
        ("--export-path /export/{1-9} --flood-path /moved", 0, "export, rejected"),
        ("--max-slowdown 0.0001", 1, "Failed: --max-slowdown"),
        ("--quiet-keys secret-unknown", 1, "status 401"),
        ("--path /moved", 1, "status 302"),
        ("--calm-seconds 60", 1, "no served request"),
    ],
)
def test_a_run_passes_only_if_quiet_customers_are_served_beside_a_flood(
    fake_api: API, options: str, expected_code: int, text: str
) -> None:
    code, output = run_locust(fake_api, *options.split())
    assert text in output
    assert expected_code == code, output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "text"),
    [
        ("--quiet-keys ,", "Pass API keys"),
        ("--flood-key secret-b", "of its own"),
        ("--key-header secret-a", "write it"),
    ],
)
def test_a_run_with_unusable_options_sends_nothing(fake_api: API, options: str, text: str) -> None:
    code, output = run_locust(fake_api, *options.split())
    assert text in output
    assert 0 != code
    assert not fake_api.calls
