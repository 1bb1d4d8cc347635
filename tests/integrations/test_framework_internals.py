"""Each private attribute of a framework that the adapters use exists, and requests are still served without it."""

import io
from types import SimpleNamespace

import pytest

from testsupport.frameworks.django_project import serving  # first: it configures Django

# isort: split
from django.http import FileResponse, HttpResponse
from django.test import RequestFactory
from django.utils.log import log_response
from fastapi import FastAPI
from flask import Flask
from flask_login import LoginManager, UserMixin
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import PlainTextResponse
from starlette.testclient import TestClient

from django_ezthrottle import internals
from django_ezthrottle.middleware import FairQueueMiddleware
from ezthrottle_provider import ASGIFairQueue
from ezthrottle_provider.inbound.middleware.starlette.support import app_classes
from flask_ezthrottle.users import SessionUser

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(("version", "warnings"), [("0.117.1", 0), ("0.118.0", 1), ("0.120.4", 1), ("1.0.0rc1", 1)])
def test_fastapi_without_its_private_function_is_reported_once_if_that_is_needed(
    version, warnings, monkeypatch, caplog
):
    monkeypatch.setattr("fastapi.__version__", version)
    monkeypatch.delattr("fastapi.dependencies.utils._solve_generator")
    for _ in range(2):
        app = FastAPI()
        app.get("/")(lambda: None)
        assert 200 == TestClient(ASGIFairQueue(app)).get("/").status_code
    assert warnings == caplog.text.count("W057")


def test_django_reads_the_body_from_its_private_stream():
    request = RequestFactory().post("/", b"sent", content_type="text/plain")
    setattr(request, internals.BODY_STREAM, io.BytesIO(b"read"))
    assert b"read" == request.body


def test_django_request_without_the_private_stream_is_served():
    request = RequestFactory().post("/")
    delattr(request, internals.BODY_STREAM)

    def view(request):
        assert middleware.process_view(request, view) is None
        return HttpResponse(str(site.in_flight))

    with serving() as site:
        middleware = FairQueueMiddleware(view)
        assert b"1" == middleware(request).content
        assert 0 == site.in_flight


def test_django_keeps_headers_as_pairs_in_its_private_store():
    response = HttpResponse(headers={"X-Rows": "7"})
    assert ("X-Rows", "7") == getattr(response.headers, internals.HEADER_STORE)["x-rows"]


def test_django_closes_a_replaced_file_through_its_private_closers():
    file = io.BytesIO(b"file")
    response = FileResponse(file)
    replacement = HttpResponse(status=429)

    internals.hand_over_resources(response, replacement)
    replacement.close()

    assert file.closed
    assert not response.closed, "the fallback was used"


def test_django_responses_without_the_private_closers_are_closed():
    closed = []
    response = SimpleNamespace(close=lambda: closed.append("response"))
    replacement = SimpleNamespace(close=lambda: closed.append("replacement"))

    internals.hand_over_resources(response, replacement)
    replacement.close()

    assert ["response", "replacement"] == closed


def test_django_does_not_log_a_marked_response(caplog):
    marked = HttpResponse(status=429)
    internals.skip_logging(marked)

    log_response("marked", response=marked)
    log_response("unmarked", response=HttpResponse(status=429))

    assert ["unmarked"] == caplog.messages


def test_starlette_exposes_its_middleware_and_its_routers_stack():
    app = Starlette(middleware=[Middleware(CORSMiddleware)])
    assert [Starlette, CORSMiddleware] == list(app_classes(app))
    assert callable(app.router.middleware_stack)


def test_starlette_app_without_the_undocumented_attributes_is_queued():
    app = PlainTextResponse("ok")
    app.exception_handlers = {}
    app.add_exception_handler = app.exception_handlers.__setitem__
    app.router = SimpleNamespace(routes=[])

    response = TestClient(ASGIFairQueue(app, max_concurrent=1)).get("/")

    assert "ok" == response.text
    assert "x-ezthrottle-rps" in response.headers


def test_flask_login_user_is_loaded_without_the_private_session_key():
    user = UserMixin()
    user.id = "ada"
    app = Flask("api")
    app.secret_key = "for tests"
    LoginManager(app).request_loader(lambda request: user)

    with app.test_request_context():
        assert SessionUser().is_authenticated
        assert "ada" == SessionUser().identity
