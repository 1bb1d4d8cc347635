"""The dashboard, mounted in each framework."""

import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import uvicorn
from starlette.applications import Starlette
from starlette.testclient import TestClient

from ezthrottle_provider import ASGIFairQueue, Provider
from testsupport.dashboard.serving import LOGGED_IN, TOKEN
from testsupport.helpers import ROOT


def test_the_dashboard_mounts_under_asgi_and_bypasses_the_queue() -> None:
    provider = Provider(trust_keys=True, max_concurrent=1, max_queue=1)
    inner = Starlette()
    inner.mount("/-/queue", provider.page())
    client = TestClient(
        ASGIFairQueue(inner, provider=provider),
        base_url="http://127.0.0.1",
        client=("127.0.0.1", 50000),
        headers=LOGGED_IN,
    )
    response = client.get("/-/queue/")
    assert 200 == response.status_code
    assert "x-ezthrottle-rps" not in response.headers
    assert 'href="/-/queue/page.css"' in response.text
    assert "text/css; charset=utf-8" == client.get("/-/queue/page.css").headers["content-type"]


def test_the_dashboard_runs_standalone_under_uvicorn() -> None:
    config = uvicorn.Config(Provider().page(), log_config=None)
    config.load()
    with TestClient(
        config.loaded_app, base_url="http://127.0.0.1", client=("127.0.0.1", 50000), headers=LOGGED_IN
    ) as client:
        assert 200 == client.get("/").status_code


def test_the_dashboard_mounts_under_wsgi(tmp_path: Path) -> None:
    from flask import Flask
    from werkzeug.middleware.dispatcher import DispatcherMiddleware

    from flask_ezthrottle import FairQueue

    app = Flask("shop")
    queue = FairQueue(app, trust_keys=True)
    app.wsgi_app = DispatcherMiddleware(  # type: ignore[method-assign]
        app.wsgi_app, {"/-/queue": queue.provider_of(app).page(token=TOKEN)}
    )
    client = app.test_client()
    assert 401 == client.get("/-/queue/").status_code
    assert 303 == client.post("/-/queue/login", data={"key": TOKEN}).status_code
    assert 200 == client.get("/-/queue/").status_code


@pytest.mark.parametrize(
    ("is_staff", "codename", "statuses"),
    [
        (True, "", [403, 403]),
        (False, "change_customer", [403, 403]),
        (True, "view_customer", [200, 403]),
        (True, "change_customer", [200, 303]),
    ],
)
def test_staff_need_a_permission_in_django(is_staff: bool, codename: str, statuses: list[int]) -> None:
    from django.test import RequestFactory, override_settings

    from django_ezthrottle.urls import queue_page
    from testsupport.frameworks.django_project import serving

    view = RequestFactory().get("/-/queue/")
    pause = RequestFactory().post("/-/queue/actions/pause", {"customer": "a"}, HTTP_SEC_FETCH_SITE="same-origin")
    has_perm = f"django_ezthrottle.{codename}".__eq__
    view.user = pause.user = SimpleNamespace(is_active=True, is_staff=is_staff, has_perm=has_perm)
    with override_settings(EZTHROTTLE_PAGE_ACTIONS=True), serving(queue_page):
        assert statuses == [queue_page(view, "").status_code, queue_page(pause, "actions/pause").status_code]


@pytest.mark.slow
def test_migrate_creates_the_permissions_after_all_others() -> None:
    program = (
        "import testsupport.frameworks.django_project; from django.core.management import call_command\n"
        "from django.contrib.auth.models import Permission\n"
        "for _ in range(2): call_command('migrate', verbosity=0)\n"
        "print(*Permission.objects.order_by('-id').values_list('codename', flat=True)[:3])"
    )
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True)
    assert ["change_customer", "view_customer", "view_contenttype"] == done.stdout.split()


@pytest.mark.parametrize("is_set", [True, False], ids=["the operator's", "the generated one"])
def test_the_token_opens_the_dashboard_in_django_too(monkeypatch: pytest.MonkeyPatch, is_set: bool) -> None:
    from django.test import RequestFactory

    from django_ezthrottle.urls import queue_page
    from ezthrottle_provider.dashboard.token_file import TokenFile
    from testsupport.frameworks.django_project import serving

    def status_for(token: str | None) -> int:
        headers = {"authorization": f"Bearer {token}", "host": "localhost"}
        return queue_page(RequestFactory().get("/-/queue/", headers=headers), "").status_code

    monkeypatch.setenv("EZTHROTTLE_PAGE_TOKEN", "the-token-of-the-operator" if is_set else "")
    with serving(queue_page) as site:
        token = "the-token-of-the-operator" if is_set else TokenFile(site.provider.config).read()
        assert (200, 403) == (status_for(token), status_for("wrong" * 5))


def errors_seen(provider: Provider) -> int:
    provider.runtime.monitor._sampled_at = float("-inf")
    provider.runtime.monitor.take_sample()
    return sum(sum(sample.error_responses.values()) for sample in provider.runtime.monitor.samples())


def test_concurrent_sampling_loses_no_error_counts() -> None:
    provider = Provider(trust_keys=True)
    monitor = provider.runtime.monitor
    destinations = provider.runtime.monitor.destinations

    def overtake() -> Any:
        monitor.destinations = destinations
        errors_seen(provider)
        return destinations()

    monitor.counts._error_responses[500, "/", ""] = 2
    monitor.destinations = overtake
    assert 2 == errors_seen(provider)


@pytest.mark.parametrize("fails", ["by its status", "by an exception", "not"])
@pytest.mark.parametrize("kind", ["inside Starlette", "around Starlette", "Flask", "WSGI"])
def test_each_error_of_the_app_is_counted_once(kind: str, fails: str) -> None:
    from flask import Flask
    from starlette.responses import Response
    from werkzeug.test import Client

    from ezthrottle_provider import WSGIFairQueue
    from flask_ezthrottle import FairQueue

    provider = Provider(trust_keys=True)

    def status() -> int:
        if fails == "by an exception":
            raise KeyError
        return 404 if fails == "not" else 503

    def plain(environ: Any, start_response: Any) -> list[bytes]:
        start_response(f"{status()} So", [])
        return []

    if "Starlette" in kind:
        app = Starlette()
        app.add_route("/", lambda request: Response(status_code=status()))
        if kind == "inside Starlette":
            app.add_middleware(ASGIFairQueue, provider=provider)
        client = TestClient(app if kind == "inside Starlette" else ASGIFairQueue(app, provider=provider))
    elif kind == "Flask":
        app = Flask("shop")
        app.add_url_rule("/", "view", lambda: ("", status()))
        FairQueue(app, provider=provider)
        client = app.test_client()
    else:
        client = Client(WSGIFairQueue(plain, provider=provider))
    for _ in range(3):
        with suppress(KeyError):
            client.get("/").close()
    assert (0 if fails == "not" else 3) == errors_seen(provider)
