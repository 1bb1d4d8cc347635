"""The examples, started as their first lines say and asked as a customer would."""

import asyncio
import contextlib
import http.client
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import aiohttp
import pytest

from ezthrottle_provider.config import examine
from testsupport.launcher import Launched

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
ACME = {"x-api-key": "e66bf550d9593ce6ae363b3b6148b8ab"}
ZOE = {"x-api-key": "76e1bc8fc714fb1f54cf19ca65492e26"}
FLOOD_S = 2.5
THREADS = 24  # three for each of the eight slots

UVICORN = "uvicorn --app-dir {folder} --port {port} app:app"
GUNICORN = "gunicorn --chdir {folder} --bind 127.0.0.1:{port} -k gunicorn_ezthrottle.FairWorker --threads 8 app:app"

pytestmark = pytest.mark.skipif(not EXAMPLES.is_dir(), reason="the examples are in the checkout, not in the wheel")


@contextlib.contextmanager
def served(example: str, port: int, *, by: str = UVICORN) -> Iterator[http.client.HTTPConnection]:
    """A connection to an example that runs as its docstring says."""
    command = [sys.executable, "-m", *by.format(folder=EXAMPLES / example, port=port).split()]
    with Launched(command, grace_s=10.0) as server:
        server.wait_for_port(port)
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            yield connection
    assert "Traceback" not in server.output, server.output


def ask(
    connection: http.client.HTTPConnection, path: str, headers: dict[str, str] | None = None
) -> tuple[int, http.client.HTTPMessage, bytes]:
    connection.request("GET", path, headers=headers or {})
    response = connection.getresponse()
    return response.status, response.headers, response.read()


def bearer(name: str) -> dict[str, str]:
    return {"authorization": f"Bearer demo-key-of-{name}"}


def test_starlette_example_announces_each_customers_rate(free_port: int) -> None:
    with served("starlette_app", free_port) as connection:
        status, headers, body = ask(connection, "/report", ACME)
        assert (200, b'{"rows":42}') == (status, body)
        assert 50 >= float(headers["x-ezthrottle-rps"])
        assert 6 >= int(headers["x-ezthrottle-max-concurrent"])
        # acme's tier has a pace of its own and zoe's has none, nor has who comes without a key.
        assert '"pace";q=50;w=1' in headers["ratelimit-policy"]
        for others in (ZOE, None):
            assert "ratelimit-policy" not in ask(connection, "/report", others)[1]
        status, _, body = ask(connection, "/stream", ZOE)
        assert (200, 5) == (status, body.count(b"\n"))
        status, headers, _ = ask(connection, "/health")
        assert 200 == status
        assert "x-ezthrottle-rps" not in headers


@pytest.mark.timed
async def test_the_fastapi_example_serves_ten_items_for_one_export(free_port: int) -> None:
    with served("fastapi_app", free_port):
        items, exports = await flood(
            (f"http://127.0.0.1:{free_port}/items/1", bearer("ada")),
            (f"http://127.0.0.1:{free_port}/export", bearer("bob")),
        )
    # Ten, and not one as without the policy: twice as far off either way is the noise of a busy machine.
    assert 5 <= items / exports <= 20


async def flood(*customers: tuple[str, dict[str, str]]) -> list[int]:
    """How many answers each of these customers gets while all of them ask as fast as they can."""
    end = time.monotonic() + FLOOD_S
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:

        async def hammer(url: str, headers: dict[str, str]) -> int:
            served = 0
            while time.monotonic() < end:
                async with session.get(url, headers=headers) as response:
                    served += response.status == 200
                    await response.read()
            return served

        async def customer(url: str, headers: dict[str, str]) -> int:
            return sum(await asyncio.gather(*(hammer(url, headers) for _ in range(THREADS))))

        return await asyncio.gather(*(customer(url, headers) for url, headers in customers))


@pytest.mark.parametrize(
    "example", ["starlette_app", "fastapi_app", "django_app", "django_asgi_app", "flask_app", "wsgi_app", "login"]
)
def test_example_config_has_no_errors_or_warnings(example: str) -> None:
    found = examine(EXAMPLES / example / "ezthrottle.toml", environ={})
    assert () == found.problems
    assert () == found.warnings


@pytest.mark.extended
def test_django_example_serves_each_customer_at_its_rate(free_port: int) -> None:
    with served("django_app", free_port, by=GUNICORN) as connection:
        shares = []
        for path, customer in (("/report", ACME), ("/export", ZOE)):
            status, headers, _ = ask(connection, path, customer)
            assert 200 == status
            shares.append(int(headers["x-ezthrottle-max-concurrent"]))
        assert [8, 1] == shares  # zoe came second, with a quarter of acme's weight
        assert "x-ezthrottle-rps" not in ask(connection, "/health")[1]


@pytest.mark.extended
def test_django_example_passes_its_checks() -> None:
    def manage(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, str(EXAMPLES / "django_app" / "app.py"), *arguments]
        return subprocess.run(command, capture_output=True, text=True)

    checked = manage("check", "--deploy", "--tag", "ezthrottle")
    assert (0, "System check identified no issues (0 silenced).\n") == (checked.returncode, checked.stdout)
    status = manage("ezthrottle", "status")
    assert "" == status.stderr
    assert "paused or limited" in status.stdout


@pytest.mark.extended
def test_the_django_asgi_example_knows_its_customers_and_streams(free_port: int) -> None:
    with served("django_asgi_app", free_port) as connection:
        status, headers, body = ask(connection, "/report", bearer("ada"))
        assert (200, b'{"rows": 42}') == (status, body)
        assert "enabled" == headers["x-ezthrottle-account-queue"]
        status, headers, body = ask(connection, "/stream", bearer("cleo"))
        assert (200, 5) == (status, body.count(b"\n"))
        assert 32 // 5 == int(headers["x-ezthrottle-max-concurrent"])  # one of ada's and its own five parts


@pytest.mark.extended
def test_flask_example_streams_and_has_a_custom_rejection(free_port: int) -> None:
    with served("flask_app", free_port, by=GUNICORN) as connection:
        status, headers, body = ask(connection, "/report", ACME)
        assert (200, b'{"rows":42}\n') == (status, body)
        assert 8 == int(headers["x-ezthrottle-max-concurrent"])
        assert "x-ezthrottle-rps" not in ask(connection, "/health")[1]
        status, _, body = ask(connection, "/stream", ZOE)
        assert (200, 5) == (status, body.count(b"\n"))

        def export(_: int) -> tuple[int, bytes]:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", free_port, timeout=10)) as own:
                status, _, body = ask(own, "/export", ZOE)
                return status, body

        with ThreadPoolExecutor(9) as pool:  # two a second, and nobody waits for more than two seconds
            answers = dict(pool.map(export, range(9)))
        assert {200, 429} == set(answers)
        assert "max_wait" == json.loads(answers[429])["error"]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("module", "by"), [("fastapi_api", UVICORN), ("flask_api", GUNICORN), ("django_api", GUNICORN)]
)
def test_metered_example_enforces_each_customers_word_quota(module: str, by: str, free_port: int) -> None:
    with served("metered", free_port, by=by.replace("app:app", f"{module}:app")) as connection:

        def shout(name: str) -> list[int]:
            return [ask(connection, "/shout?text=a+b+c+d+e", bearer(name))[0] for _ in range(4)]

        assert [200, 200, 429, 429] == shout("bob")
        assert [200, 200, 200, 429] == shout("cleo")
        assert ([200] * 4, [401] * 4) == (shout("ada"), shout("nobody"))


@pytest.mark.extended
def test_wsgi_example_identifies_customers_by_the_gateways_header(free_port: int) -> None:
    with served("wsgi_app", free_port, by=GUNICORN) as connection:
        shares = []
        for customer in ("acme", "zoe"):
            status, headers, body = ask(connection, "/report", {"x-customer": customer})
            assert (200, b"42 rows\n") == (status, body)
            shares.append(int(headers["x-ezthrottle-max-concurrent"]))
        assert [8, 4] == shares
        assert "x-ezthrottle-rps" not in ask(connection, "/health")[1]
