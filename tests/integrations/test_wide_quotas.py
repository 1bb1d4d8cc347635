"""A wide quota never removes a narrower one, and a narrow one replaces a wider one."""

import pytest

from testsupport.frameworks.django_project import serving  # first: it configures Django

# isort: split
from django.http import HttpResponse
from django.urls import include, path
from django.utils.decorators import method_decorator
from django.views import View
from fastapi import APIRouter, Depends, FastAPI, Response
from fastapi.testclient import TestClient
from flask import Blueprint, Flask
from flask.views import MethodView
from rest_framework.viewsets import ViewSet

from django_ezthrottle.decorators import policy as django_policy
from ezthrottle_provider import Customer
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware, policy

pytestmark = [pytest.mark.unit, pytest.mark.slow]

LOGIN = "/auth/login"
TWO = {"quota": "2/hour"}
FOUR = {"quota": "4/hour"}
FAILURES = {"quota_statuses": [401]}


def served(client, **options):
    return sum(client.post(LOGIN, **options).status_code == 401 for _ in range(6))


def in_fastapi(routes, **places):
    def at(place):
        return [Depends(policy(**places[place]))] if place in places else []

    app = FastAPI(dependencies=at("app"))
    app.add_middleware(FairQueueMiddleware, routes=routes)
    router = APIRouter(prefix="/auth", dependencies=at("group"))
    router.post("/login", dependencies=at("view"))(lambda: Response(status_code=401))
    router.post("/logout")(lambda: None)
    app.include_router(router)
    app.get("/")(lambda: None)
    return served(TestClient(app))


def in_flask(routes, **places):
    def at(place):
        return FairQueue.policy(**places.get(place, {}))

    class Login(MethodView):
        @at("view")
        def post(self):
            return "", 401

    app = at("app")(Flask("example"))
    FairQueue(app, routes=routes)
    blueprint = at("group")(Blueprint("auth", __name__))
    blueprint.add_url_rule("/login", view_func=at("around")(Login.as_view("login")))
    app.register_blueprint(blueprint, url_prefix="/auth")
    return served(app.test_client(), buffered=True)


def in_django(routes, **places):
    def at(place):
        return django_policy(**places.get(place, {}))

    @at("app")
    class Base(ViewSet if "group" in places else View): ...

    @at("group")
    @method_decorator(at("dispatch"), name="dispatch")
    class Login(Base):
        @at("view")
        def post(self, request):
            return HttpResponse(status=401)

    view = Login.as_view({"post": "post"}) if "group" in places else Login.as_view()
    with serving(path("auth/login", at("around")(view)), routes=routes) as site:
        return served(site.client)


@pytest.mark.parametrize("run", [in_fastapi, in_flask, in_django])
@pytest.mark.parametrize(
    ("route", "places", "expected"),
    [
        (FAILURES, {"app": FOUR}, 2),
        (FAILURES, {"group": FOUR}, 2),
        (FAILURES, {"view": FOUR}, 2),
        (FAILURES, {"app": FOUR | FAILURES}, 2),
        (FAILURES, {"app": FOUR, "group": FOUR, "view": FOUR}, 2),
        (FAILURES, {"view": FOUR | FAILURES}, 4),
        ({}, {"app": FOUR}, 2),
        ({}, {"group": FOUR}, 2),
        ({}, {"app": FOUR, "view": FOUR}, 4),
        (FOUR, {"app": TWO}, 2),
        ({"path": "/*"}, {"group": FOUR}, 4),
        ({"path": "/auth/*"}, {"group": FOUR}, 4),
        ({"path": "/*", "methods": ["POST"]}, {"app": FOUR}, 2),
        ({"path": "/other"}, {"group": TWO | FAILURES, "view": FOUR}, 2),
        ({"path": "/other"}, {"group": TWO, "view": FOUR}, 4),
    ],
)
def test_quota_replaces_only_what_is_at_least_as_wide(run, route, places, expected):
    assert expected == run([{"path": LOGIN, **TWO, **route}], **places)


@pytest.mark.parametrize(("run", "place"), [(in_flask, "around"), (in_django, "around"), (in_django, "dispatch")])
def test_quota_of_a_whole_view_keeps_that_of_its_method(run, place):
    assert 2 == run([], view=TWO, **{place: FOUR})


def test_policy_around_an_include_is_an_error():
    with pytest.raises(TypeError, match="routes"):
        django_policy(**TWO)(include([]))


@pytest.mark.parametrize(("route", "expected"), [(LOGIN, 1), ("/*", 0)])
def test_refund_reaches_only_the_quota_that_it_names(route, expected):
    app = FastAPI(dependencies=[Depends(policy(**FOUR))])
    app.post(LOGIN)(lambda: Response(status_code=401))
    app.get("/")(lambda: None)
    queue = FairQueueMiddleware(app, resolve=lambda key: Customer("acme"), routes=[{"path": LOGIN, **TWO}])
    client = TestClient(queue, headers={"x-api-key": "key"})
    assert 2 == served(client)

    queue.provider.credit("acme", 1, route=route)
    assert expected == served(client)
