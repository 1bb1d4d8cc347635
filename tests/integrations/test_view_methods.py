"""A decorator on a method of a class-based view applies, or is reported."""

import pytest

from testsupport.frameworks.django_project import serving  # first: it configures Django

# isort: split
from django.http import HttpResponse
from django.test import Client
from django.utils.decorators import method_decorator
from django.views.generic import FormView, RedirectView, View
from flask import Flask
from flask.views import MethodView
from rest_framework import generics
from rest_framework.decorators import api_view
from rest_framework.viewsets import ViewSet

from django_ezthrottle.checks import check_views
from django_ezthrottle.decorators import policy
from flask_ezthrottle import FairQueue, policies

pytestmark = pytest.mark.unit

once = policy(quota="1/hour")


def respond(*args, **kwargs):
    return HttpResponse()


def assert_limited(view, method):
    with serving(view):
        assert [200, 429] == [Client().generic(method, "/").status_code for _ in range(2)]
        assert [] == check_views()


@pytest.mark.parametrize("decorator", [once, method_decorator(once)])
@pytest.mark.parametrize(
    ("base", "name", "method"),
    [
        (generics.CreateAPIView, "create", "POST"),
        (generics.ListCreateAPIView, "list", "HEAD"),
        (generics.RetrieveAPIView, "retrieve", "GET"),
        (generics.UpdateAPIView, "update", "PUT"),
        (generics.UpdateAPIView, "update", "PATCH"),
        (generics.DestroyAPIView, "destroy", "DELETE"),
        (FormView, "post", "PUT"),
        (View, "dispatch", "GET"),
        (View, "get", "HEAD"),
        (RedirectView, "get", "HEAD"),
        (RedirectView, "get", "POST"),
    ],
)
def test_quota_holds_on_the_method_that_handles_the_request(decorator, base, name, method):
    assert_limited(type("Page", (base,), {name: decorator(respond)}).as_view(), method)


def test_quota_holds_below_api_view():
    assert_limited(api_view(["GET"])(once(respond)), "GET")


def test_head_runs_the_action_for_get_although_a_viewset_has_a_method_head():
    books = type("Books", (ViewSet,), {"list": once(respond), "head": respond})
    assert_limited(books.as_view({"get": "list"}), "HEAD")


def head_through_get(self, *arguments):
    response = self.get(*arguments)
    response.headers["x-kind"] = "head"
    return response


def post_through_get(self, *arguments):
    return self.get(*arguments)


def post_that_reads_a_field(self, *arguments):
    return {}.get("field") or str(arguments)


@pytest.mark.parametrize(("method", "handler"), [("HEAD", head_through_get), ("POST", post_through_get)])
def test_quota_of_get_holds_for_a_handler_that_passes_its_request_on(method, handler):
    assert_limited(type("Page", (View,), {"get": once(respond), method.lower(): handler}).as_view(), method)


@pytest.mark.parametrize(
    ("method", "handlers", "status"),
    [
        ("HEAD", {}, 429),
        ("HEAD", {"head": head_through_get}, 429),
        ("HEAD", {"head": lambda self: ""}, 200),
        ("POST", {"post": post_through_get}, 429),
        ("POST", {"post": post_that_reads_a_field}, 200),
    ],
)
def test_flask_applies_the_quota_of_get_only_to_requests_that_run_it(method, handlers, status):
    app = Flask("example")
    FairQueue(app)
    get = policies.policy(quota="1/hour")(lambda self: app.make_response(""))
    app.add_url_rule("/", view_func=type("Page", (MethodView,), {"get": get, **handlers}).as_view("page"))
    assert [200, status] == [app.test_client().open(method=method, buffered=True).status_code for _ in range(2)]


def test_quota_of_a_base_method_holds_only_if_it_is_called():
    class Base(View):
        get = post = once(respond)

    class Page(Base):
        post = respond

        def get(self, request):
            return super().get(request)

    assert_limited(Page.as_view(), "GET")
    with serving(Page.as_view()):
        assert [200, 200] == [Client().post("/").status_code for _ in range(2)]


@pytest.mark.parametrize(("base", "name"), [(FormView, "form_valid"), (generics.CreateAPIView, "perform_create")])
def test_check_reports_a_decorator_that_cannot_apply(base, name):
    with serving(type("Page", (base,), {name: once(respond)}).as_view()):
        [error] = check_views()
        assert 500 == Client(raise_request_exception=False).post("/").status_code
    assert "ezthrottle.E004" == error.id
    assert f"Page.{name}" in error.msg


@pytest.mark.parametrize(("name", "statuses"), [("dispatch_request", [200, 429]), ("save", [500, 500])])
def test_flask_applies_or_refuses_a_decorated_method(name, statuses, caplog):
    methods = {"get": lambda self: "", name: policies.policy(quota="1/hour")(lambda self: "")}
    app = Flask("example")
    FairQueue(app)
    app.add_url_rule("/", view_func=type("Page", (MethodView,), methods).as_view("page"))
    assert statuses == [app.test_client().get("/", buffered=True).status_code for _ in range(2)]
    assert (500 in statuses) == ("E027" in caplog.text)
