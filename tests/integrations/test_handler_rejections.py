"""What ``set_customer`` and ``take_quota`` raise ends in a 429 with its headers, whatever stands in between."""

import contextlib
import logging

import pytest
from django.http import HttpResponse
from django.test import override_settings
from django.urls import path
from fastapi import Depends, FastAPI, HTTPException, Request
from flask import Flask, abort, request
from flask_cors import CORS
from ninja import NinjaAPI
from rest_framework.decorators import api_view
from rest_framework.response import Response
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import PlainTextResponse
from starlette.testclient import TestClient
from werkzeug.test import Client

from ezthrottle_provider import ASGIFairQueue, WSGIFairQueue, set_customer, take_quota
from ezthrottle_provider.errors import QuotaExceededError
from ezthrottle_provider.testing import FakeClock
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware
from testsupport.frameworks.django_project import FAIR_QUEUE, serving
from testsupport.marks import extended_except

ORIGIN = "https://app.example.com"


def name(request):
    set_customer(request, "acme")


def take(request):
    set_customer(request, "acme")
    take_quota(request, {"exports": 1})


def take_by_key(request):
    take_quota(request, {"logins": 1}, key="ada@example.com", quota="2/hour")


def options_for(work):
    return {"tiers": {"default": {"quota": "2/hour" if work is name else "2 exports/hour"}}, "clock": FakeClock()}


def request_sender(client, method):
    """Send a new token each time, so that only the handler can identify the customer."""
    tokens = iter(range(100))

    def send_request():
        headers = {"authorization": f"Bearer {next(tokens)}", "origin": ORIGIN}
        if isinstance(client, Client):
            return client.open("/v1/work", method=method, headers=headers, buffered=True)
        return getattr(client, method.lower())("/v1/work", headers=headers)

    return send_request


def fastapi_app(work, route="/v1/work", **options):
    def dependency(request: Request):
        work(request)

    app = FastAPI(**options)
    app.add_api_route(route, lambda: "done", methods=["GET", "POST"], dependencies=[Depends(dependency)])
    return app


def flask_app(work, **options):
    app = Flask(__name__)
    app.add_url_rule("/v1/work", "work", lambda: work(request) or "done", methods=["GET", "POST"])
    FairQueue(app, **options)
    return app


def catching(work, error):
    def guarded(request):
        try:
            work(request)
        except Exception:
            raise error() from None

    return guarded


async def catch_all(request, call_next):
    try:
        return await call_next(request)
    except Exception:
        return PlainTextResponse("sorry", 500)


class DjangoCatchAll:
    def __init__(self, get_response):
        self.get_response = get_response

    def __call__(self, request):
        response = self.get_response(request)
        response["access-control-allow-origin"] = ORIGIN
        return response

    def process_exception(self, request, error):
        return HttpResponse("sorry", status=500)


# Each of these yields a client. Starlette's and Werkzeug's raise whatever would reach the server.


def mounted(work, options):
    app = FastAPI()
    app.mount("/v1", fastapi_app(work, "/work"))
    app.add_middleware(FairQueueMiddleware, **options)
    yield TestClient(app)


def mounted_with_debug_behind_a_function(work, options):
    inner = fastapi_app(work, "/work", debug=True)
    app = FastAPI()

    async def opaque(scope, receive, send):
        await inner(scope, receive, send)

    app.mount("/v1", opaque)
    yield TestClient(ASGIFairQueue(app, **options))


def starlette_catch_all_inside(work, options):
    app = fastapi_app(work)
    app.middleware("http")(catch_all)
    app.add_middleware(CORSMiddleware, allow_origins=[ORIGIN])
    app.add_middleware(FairQueueMiddleware, **options)
    yield TestClient(app)


def starlette_middleware_does_the_work(work, options):
    app = fastapi_app(lambda request: None)

    @app.middleware("http")
    async def authenticate(request, call_next):
        work(request)
        return await call_next(request)

    app.middleware("http")(catch_all)
    app.add_middleware(CORSMiddleware, allow_origins=[ORIGIN])
    app.add_middleware(FairQueueMiddleware, **options)
    yield TestClient(app)


def litestar_app(work, options):
    import litestar

    @litestar.route(
        "/v1/work", http_method=["GET", "POST"], status_code=200, signature_namespace={"litestar": litestar}
    )
    async def handler(request: litestar.Request) -> str:
        work(request)
        return "done"

    yield TestClient(ASGIFairQueue(litestar.Litestar([handler], logging_config=None), **options))


def plain_wsgi(work, options):
    def app(environ, start_response):
        work(environ)
        start_response("200 OK", [])
        return [b"done"]

    yield Client(WSGIFairQueue(app, **options))


def wsgi_generator(work, options):
    def app(environ, start_response):
        work(environ)
        start_response("200 OK", [])
        yield b"done"

    yield Client(WSGIFairQueue(app, **options))


def flask_catch_all_handler(work, options):
    app = flask_app(work, **options)
    CORS(app)
    app.register_error_handler(Exception, lambda error: ("sorry", 500))
    yield app.test_client()


def flask_catch_all_in_the_view(work, options):
    app = flask_app(catching(work, lambda: abort(500)), **options)
    CORS(app)
    yield app.test_client()


def flask_inside_the_wsgi_queue(work, options):
    app = flask_app(work, enabled=False)
    yield Client(WSGIFairQueue(app, **options))


def django_catch_all(work, options):
    view = path("v1/work", lambda request: work(request) or HttpResponse("done"))
    with serving(view, middleware=[FAIR_QUEUE, f"{__name__}.DjangoCatchAll"], trust_keys=False, **options) as site:
        yield site.client


def rest_framework(work, options):
    view = api_view(["GET", "POST"])(lambda request: work(request) or Response("done"))
    with serving(path("v1/work", view), trust_keys=False, **options) as site:
        yield site.client


def ninja_with_debug(work, options):
    api = NinjaAPI(urls_namespace=f"rejections-{id(options)}")

    @api.api_operation(["GET", "POST"], "/work")
    def operation(request):
        work(request)
        return "done"

    with override_settings(DEBUG=True), serving(path("v1/", api.urls), trust_keys=False, **options) as site:
        yield site.client


WITH_CORS = (
    *(starlette_catch_all_inside, starlette_middleware_does_the_work),
    *(flask_catch_all_handler, flask_catch_all_in_the_view, django_catch_all),
)
OTHERS = (
    *(mounted, mounted_with_debug_behind_a_function, plain_wsgi, wsgi_generator),
    *(flask_inside_the_wsgi_queue, rest_framework, ninja_with_debug),
    pytest.param(litestar_app, marks=pytest.mark.slow),  # `make test` does not install Litestar
)


@pytest.mark.parametrize("method", extended_except(["GET", "POST"], "POST"))
@pytest.mark.parametrize("work", [name, take])
@pytest.mark.parametrize("site", [*WITH_CORS, *OTHERS])
def test_request_above_the_quota_gets_a_429_with_its_headers(site, work, method, caplog):
    with contextlib.contextmanager(site)(work, options_for(work)) as client:
        send_request = request_sender(client, method)
        responses = [send_request() for _ in range(4)]

    assert [200, 200, 429, 429] == [response.status_code for response in responses]
    for response in responses[2:]:
        assert "3600" == response.headers["retry-after"]
        assert ";r=0;" in response.headers["ratelimit"]
        assert ";q=2;" in response.headers["ratelimit-policy"]
        assert site not in WITH_CORS or ORIGIN == response.headers["access-control-allow-origin"]
    ours = [record for record in caplog.records if record.name.startswith("ezthrottle")]
    assert [] == [record for record in ours if record.levelno >= logging.ERROR]


@pytest.mark.parametrize("method", extended_except(["GET", "POST"], "POST"))
@pytest.mark.parametrize("routes", [[], [{"path": "/*", "quota": "9/hour"}]], ids=["alone", "beside a route's"])
@pytest.mark.parametrize("site", [*WITH_CORS, *OTHERS])
def test_request_above_the_quota_of_its_key_gets_a_429(site, routes, method, caplog):
    with contextlib.contextmanager(site)(take_by_key, {"routes": routes, "clock": FakeClock()}) as client:
        send_request = request_sender(client, method)
        responses = [send_request() for _ in range(4)]

    assert [200, 200, 429, 429] == [response.status_code for response in responses]
    for response in responses[2:]:
        assert "3600" == response.headers["retry-after"]
        assert site not in WITH_CORS or ORIGIN == response.headers["access-control-allow-origin"]
    ours = [record for record in caplog.records if record.name.startswith("ezthrottle")]
    assert [] == [record for record in ours if record.levelno >= logging.ERROR]


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_authentication_that_turns_every_error_into_a_401_does_not_hide_the_429(method):
    fastapi = ASGIFairQueue(fastapi_app(catching(name, lambda: HTTPException(401))), **options_for(name))
    flask = flask_app(catching(name, lambda: abort(401)), **options_for(name))
    for client in (TestClient(fastapi), flask.test_client()):
        send_request = request_sender(client, method)
        assert [200, 200, 429, 429] == [send_request().status_code for _ in range(4)]


@pytest.mark.parametrize("status", [200, 402])
def test_app_that_catches_the_error_of_take_quota_keeps_its_response(status):
    def view(request):
        try:
            take(request)
        except QuotaExceededError:
            return "upgrade", status
        return "done", 200

    def starlette_view(request):
        return PlainTextResponse(*view(request))

    def django_view(request):
        text, code = view(request)
        return HttpResponse(text, status=code)

    fastapi = FastAPI()
    flask = Flask(__name__)
    fastapi.router.add_route("/v1/work", starlette_view)
    flask.add_url_rule("/v1/work", "work", lambda: view(request))
    FairQueue(flask, **options_for(take))
    with serving(path("v1/work", django_view), trust_keys=False, **options_for(take)) as site:
        for client in (TestClient(ASGIFairQueue(fastapi, **options_for(take))), flask.test_client(), site.client):
            send_request = request_sender(client, "GET")
            responses = [
                (response.status_code, response.text) for response in (send_request(), send_request(), send_request())
            ]
            assert [(200, "done"), (200, "done"), (status, "upgrade")] == responses
