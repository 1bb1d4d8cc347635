"""The package imports and serves on Windows, which a process imitates by removing what Windows lacks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from testsupport.redis_servers import redis_server

pytestmark = pytest.mark.slow

WINDOWS = """
import os, select, signal, sys, time

def remove(module, names):
    for name in names:
        vars(module).pop(name, None)

remove(select, [name for name in dir(select) if "poll" in name.lower() or name == "kqueue"])
import asyncio, concurrent.futures.thread, shutil, socket  # the standard library knows that this is not really Windows
remove(os, '''fork register_at_fork getuid geteuid getgid getpgid killpg setsid chown fchown statvfs pread pwrite
    sched_getaffinity getloadavg sysconf posix_spawn fdatasync O_CLOEXEC O_NOFOLLOW O_NONBLOCK O_DIRECTORY'''.split())
os.process_cpu_count = os.cpu_count  # as on Windows, where it cannot use sched_getaffinity
remove(signal, "SIGHUP SIGKILL SIGQUIT SIGUSR1 SIGUSR2 SIGALRM SIGPIPE SIGSTOP SIGCONT setitimer alarm".split())
remove(time, "tzset clock_gettime".split())
socket.socketpair = lambda pair=socket.socketpair, family=socket.AF_UNIX: pair(family)
remove(socket, "AF_UNIX MSG_DONTWAIT SO_REUSEPORT TCP_USER_TIMEOUT".split())
sys.modules.update(dict.fromkeys("fcntl grp pwd resource termios tty uvloop".split()))
sys.modules["trio"] = None  # it supports Windows, but goes by sys.platform
"""

IMPORTS = """
import importlib, pkgutil
import django.conf
django.conf.settings.configure()
for name in ("ezthrottle_provider", "django_ezthrottle", "flask_ezthrottle", "starlette_ezthrottle"):
    for module in pkgutil.walk_packages(importlib.import_module(name).__path__, f"{name}."):
        if not module.name.endswith(".trio_loop"):
            importlib.import_module(module.name)
"""

APPS = """
import threading
from concurrent.futures import ThreadPoolExecutor
import django.conf, django.http, django.test, django.urls, flask, httpx, requests
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route
from starlette.testclient import TestClient
from werkzeug.serving import make_server
from werkzeug.test import Client
from ezthrottle_provider import Provider, WSGIFairQueue
from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.metrics import MetricsApp
from ezthrottle_provider.requests import EZThrottleAdapter
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware

def three_requests(client):
    return [client.get("/").status_code for _ in range(3)]

QUOTA = {"identify": "ip", "tiers": {"unverified": {"quota": "2/year"}}}
app = Starlette(routes=[Route("/", PlainTextResponse("ok"))])
app.add_middleware(FairQueueMiddleware, usage_db="usage.db", **QUOTA)
with TestClient(app, client=("192.0.2.7", 1)) as client:
    print("starlette", three_requests(client))

app = flask.Flask("shop")
app.get("/")(lambda: "ok")
FairQueue(app, redis_url=sys.argv[1], namespace=sys.argv[2], secret="s" * 32, **QUOTA)
print("flask", three_requests(app.test_client()))

urlpatterns = [django.urls.path("", lambda request: django.http.HttpResponse("ok"))]
django.conf.settings.configure(
    ROOT_URLCONF="__main__", ALLOWED_HOSTS=["*"], SECRET_KEY="s" * 32, EZTHROTTLE=QUOTA,
    MIDDLEWARE=["django_ezthrottle.middleware.FairQueueMiddleware"],
)
django.setup()
print("django", three_requests(django.test.Client()))

provider = Provider(max_concurrent=1)
metrics = MetricsApp(provider)
app = flask.Flask("slow")
app.get("/")(lambda: time.sleep(0.1) or "ok")
server = make_server("127.0.0.1", 0, WSGIFairQueue(app, provider=provider), threaded=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
session = requests.Session()
session.mount("http://", EZThrottleAdapter())
clients = (
    session.get,
    httpx.Client(transport=EZThrottleTransport()).get,
    lambda url: asyncio.run(httpx.AsyncClient(transport=AsyncEZThrottleTransport()).get(url)),
)
with ThreadPoolExecutor(3) as pool:
    print("queued", list(pool.map(lambda get: get(f"http://127.0.0.1:{server.port}/").status_code, clients)))
print("page", Client(provider.page()).get("/", environ_base={"REMOTE_ADDR": "127.0.0.1"}).status_code)
print("metrics", "ezthrottle_inbound_requests_total{" in Client(metrics).get("/").text)

from ezthrottle_provider import EZThrottle
with EZThrottle(store=sys.argv[1], namespace=sys.argv[2], plaintext=True, allow_private=True) as jobs:
    print("job", jobs.wait(jobs.submit_job(url=f"http://127.0.0.1:{server.port}/")["job_id"], timeout=60).status_code)
"""

COMMANDS = """
from ezthrottle_provider.cli import main
for command in sys.argv[1:]:
    try:
        main(command.split())
    except SystemExit as exit:
        print(exit.code)
"""


def on_windows(program: str, *arguments: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    environ = {**os.environ, "PYTHONIOENCODING": "cp1252", "TMPDIR": str(cwd)}
    command = [sys.executable, "-c", WINDOWS + program, *arguments]
    return subprocess.run(command, capture_output=True, encoding="cp1252", env=environ, cwd=cwd, timeout=120)


def test_every_module_imports_but_a_posix_module_does_not(tmp_path: Path) -> None:
    done = on_windows(f"{IMPORTS}\nprint('imported')\nimport pty", cwd=tmp_path)
    assert "imported\n" == done.stdout, done.stderr
    assert "ModuleNotFoundError" in done.stderr


def test_the_middleware_the_transports_and_jobs_in_redis_work(tmp_path: Path) -> None:
    with redis_server() as server:
        done = on_windows(APPS, server.url, server.fresh_namespace(), cwd=tmp_path)
    limited = [f"{framework} [200, 200, 429]" for framework in ("starlette", "flask", "django")]
    others = ["queued [200, 200, 200]", "page 200", "metrics True", "job 200"]
    assert limited + others == done.stdout.splitlines(), done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.extended
def test_commands_name_what_needs_posix_and_escape_what_a_pipe_cannot_encode(tmp_path: Path) -> None:
    (tmp_path / "ezthrottle.toml").write_text('[inbound.tiers."金"]\nweight = 2', encoding="utf-8")
    failing = ("worker", "serve", "keys create acme", "status --redis-url unix:///redis.sock")
    done = on_windows(COMMANDS, *failing, "check", cwd=tmp_path)
    lines = done.stdout.splitlines()
    assert (["2"] * len(failing), "0") == (lines[: len(failing)], lines[-1]), done.stderr
    assert len(failing) == done.stderr.count("needs POSIX"), done.stderr
    assert "\\u91d1" in done.stdout
