"""A POST above its quota is rejected before its handler's work, or keeps its response."""

import contextlib

import pytest

from testsupport.frameworks.django_project import FAIR_QUEUE, serving  # first: it configures Django

# isort: split
from asgiref.sync import async_to_sync
from django.contrib.auth.models import User
from django.http import HttpResponse
from django.urls import path
from fastapi import FastAPI, Response
from flask import Flask, request
from starlette.testclient import TestClient

from ezthrottle_provider import set_customer
from ezthrottle_provider.errors import QuotaExceededError
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware

STRATEGIES = ["fixed-window", "moving-window", "sliding-window-counter"]


@contextlib.contextmanager
def fastapi_client(handle, after=lambda request: None, **options):
    app = FastAPI()
    app.router.add_route("/", lambda request: Response(status_code=handle(request)), methods=["POST"])

    @app.middleware("http")
    async def run_after(request, call_next):
        response = await call_next(request)
        after(request)
        return response

    app.add_middleware(FairQueueMiddleware, **options)
    yield TestClient(app)


@contextlib.contextmanager
def flask_client(handle, after=lambda request: None, **options):
    app = Flask(__name__)
    app.post("/")(lambda: ("", handle(request)))
    app.after_request(lambda response: after(request) or response)
    FairQueue(app, **options)
    yield app.test_client()


@contextlib.contextmanager
def django_client(handle, **options):
    with serving(lambda request: HttpResponse(status=handle(request)), trust_keys=False, **options) as site:
        yield site.client


def post(client, keys):
    return [client.post("/", headers={"x-api-key": key} if key else {}).status_code for key in keys]


@pytest.mark.parametrize("status", [201, 409, 500])
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("make_client", [fastapi_client, flask_client, django_client])
def test_post_on_trial_keeps_its_response(make_client, strategy, status):
    orders = []
    tiers = {"unverified": {"quota": "2/hour", "strategy": strategy}}
    with make_client(lambda request: orders.append(1) or status, tiers=tiers) as client:
        assert [status, status, status, 429, 429] == post(client, [None, None, "a", "b", None])
    assert 3 == len(orders)


@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("make_client", [fastapi_client, flask_client])
def test_customer_who_is_named_after_the_handler_keeps_the_response(make_client, strategy):
    orders = []
    with make_client(
        lambda request: orders.append(1) or 201,
        after=lambda request: set_customer(request, "acme"),
        tiers={"default": {"quota": "2/hour", "strategy": strategy}},
    ) as client:
        assert [201, 201, 201, 429, 429] == post(client, "aabab")
    assert 3 == len(orders)


@pytest.mark.parametrize("make_client", [fastapi_client, flask_client, django_client])
def test_handler_that_ignores_the_rejection_keeps_its_response(make_client):
    def handle(request):
        with contextlib.suppress(QuotaExceededError):
            set_customer(request, "acme")
        return 409

    with make_client(handle, tiers={"default": {"quota": "1/hour"}}) as client:
        assert [409, 409] == post(client, "ab")


@pytest.mark.parametrize("is_asgi", [False, True])
def test_django_view_that_reads_its_user_last_is_rejected_before_its_work(is_asgi, monkeypatch):
    monkeypatch.setattr("django.contrib.auth.get_user", lambda request: User(pk=7))
    orders = []

    def view(request):
        orders.append(1)
        return HttpResponse(f"Thank you, {request.user.pk}", status=201)

    middleware = [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        FAIR_QUEUE,
    ]
    statuses = []
    tiers = {"default": {"quota": "2/hour"}}
    with serving(path("", view), middleware=middleware, trust_keys=False, tiers=tiers) as site:
        client = site.async_client if is_asgi else site.client
        send = async_to_sync(client.post) if is_asgi else client.post
        for session in "abcd":
            client.cookies["sessionid"] = session
            statuses.append(send("/").status_code)

    assert ([201, 201, 429, 429], 2) == (statuses, len(orders))
