"""A script, a failing test run or a stopped server exits even if a response or client was never closed."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from testsupport.marks import extended_except
from testsupport.redis_servers import RedisServer

TIMEOUT_S = 30.0  # most end within a second

FLASK = """
from flask import Flask
from flask_ezthrottle import FairQueue

app = Flask("shop")
app.add_url_rule("/", view_func=lambda: (b"x" * 9_000 for _ in range(9)), endpoint="home")
"""
DJANGO = """
import django
from django.conf import settings
from django.http import StreamingHttpResponse
from django.test import Client
from django.urls import path

urlpatterns = [path("", lambda request: StreamingHttpResponse(b"x" * 9_000 for _ in range(9)))]
settings.configure(
    ALLOWED_HOSTS=["*"],
    EZTHROTTLE={"trust_keys": True},
    INSTALLED_APPS=["django_ezthrottle"],
    MIDDLEWARE=["django_ezthrottle.middleware.FairQueueMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="of this test",
)
django.setup()
"""
WSGI = """
from wsgiref.util import setup_testing_defaults
from ezthrottle_provider import WSGIFairQueue

def app(environ, start_response):
    start_response("200 OK", [])
    yield from (b"x" * 9_000 for _ in range(9))

environ = {}
setup_testing_defaults(environ)
response = iter(WSGIFairQueue(app, trust_keys=True)(environ, lambda *arguments: None))
"""
ASGI = """
import asyncio
import httpx
from ezthrottle_provider import ASGIFairQueue

async def app(scope, receive, send):
    await asyncio.sleep(3_600)

async def send_request():
    await httpx.AsyncClient(transport=httpx.ASGITransport(queue), base_url="http://api").get("/")

queue = ASGIFairQueue(app, trust_keys=True, max_concurrent=1)
loop = asyncio.new_event_loop()
tasks = [loop.create_task(send_request()) for _ in range(3)]
loop.run_until_complete(asyncio.sleep(0.1))
"""
CLIENT = """
from ezthrottle_provider import EZThrottle
client = EZThrottle(store="sqlite:///jobs.db", allow_private=True)
events = client.events(client.submit_job(url="http://127.0.0.1:9/")["job_id"])
next(events)
"""
SCRIPTS = {
    "a response of Flask": FLASK + "FairQueue(app, trust_keys=True)\nanswer = app.test_client().get('/')",
    "a response of Django": DJANGO + "response = Client().get('/')\nnext(iter(response.streaming_content))",
    "a response that was never read": WSGI,
    "a response that was read in part": WSGI + "next(response)",
    "a response in a reference cycle": WSGI + "own = [response]\nown.append(own)\ndel response, own",
    "requests in an event loop": ASGI,
    "a client for other APIs": CLIENT,
}


def run_python(*command: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run Python until it exits. Raises ``TimeoutExpired``."""
    return subprocess.run([sys.executable, *command], cwd=folder, capture_output=True, text=True, timeout=TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", extended_except(SCRIPTS, "a response that was read in part", "requests in an event loop")
)
def test_script_exits_with_unclosed_resources(name: str, tmp_path: Path) -> None:
    result = run_python("-c", SCRIPTS[name], folder=tmp_path)
    assert 0 == result.returncode, result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.extended
def test_script_with_redis_exits_with_an_open_response(store_server: RedisServer, tmp_path: Path) -> None:
    options = {"redis_url": store_server.url, "namespace": store_server.fresh_namespace(), "secret": "s" * 32}
    queue = f"FairQueue(app, identify='ip', max_concurrent_total=2, **{options})"
    result = run_python("-c", f"{FLASK}{queue}\nanswer = app.test_client().get('/')", folder=tmp_path)
    assert (0, "") == (result.returncode, result.stderr)


@pytest.mark.extended
def test_pytest_exits_after_a_test_fails_with_an_open_response(tmp_path: Path) -> None:
    test = "\n\ndef test_home():\n    response = app.test_client().get('/')\n    assert 404 == response.status_code\n"
    (tmp_path / "test_shop.py").write_text(FLASK + "FairQueue(app, trust_keys=True)" + test)
    result = run_python(
        "-m", "pytest", "-q", "-p", "no:cacheprovider", "--disable-plugin-autoload", "test_shop.py", folder=tmp_path
    )
    assert 1 == result.returncode, result.stderr
    assert "1 failed" in result.stdout


REJECTIONS = """
FairQueue(app, trust_keys=True, tiers={"default": {"quota": "1/day"}})
for _ in range(4):
    app.test_client().get("/", headers={"x-api-key": "key"}, buffered=True)
"""
LATER_JOB = """
from datetime import UTC, datetime, timedelta
from ezthrottle_provider import EZThrottle
client = EZThrottle(store="sqlite:///jobs.db", allow_private=True)
client.submit_job(url="http://127.0.0.1:9/", retry_at=datetime.now(UTC) + timedelta(hours=1))
"""
LOGS_AT_EXIT = {"rejected 2 requests": FLASK + REJECTIONS, "1 unfinished jobs": LATER_JOB}


@pytest.mark.slow
@pytest.mark.parametrize("line", LOGS_AT_EXIT)
def test_last_log_lines_skip_a_stream_that_is_closed_as_pytest_closes_its_own(line: str, tmp_path: Path) -> None:
    handlers = "[logging.StreamHandler(captured), logging.StreamHandler(sys.stdout)]"
    setup = f"import io, logging, sys\ncaptured = io.StringIO()\nlogging.basicConfig(handlers={handlers})\n"
    result = run_python("-c", f"{setup}{LOGS_AT_EXIT[line]}\ncaptured.close()", folder=tmp_path)
    assert (0, "") == (result.returncode, result.stderr)
    assert line in result.stdout


@pytest.mark.extended
def test_gunicorn_stops_with_open_responses(tmp_path: Path) -> None:
    held = "FairQueue(app, trust_keys=True)\nanswer = app.test_client().get('/')\nprint('held', flush=True)"
    (tmp_path / "shop.py").write_text(FLASK + held)
    command = [sys.executable, "-m", "gunicorn", "--bind=127.0.0.1:0", "shop:app"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as server:
        assert server.stdout is not None
        assert b"held\n" == server.stdout.readline()
        server.send_signal(signal.SIGTERM)
        try:
            assert 0 == server.wait(TIMEOUT_S)
        finally:
            server.kill()
