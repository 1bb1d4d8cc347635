"""Policies on Django's function, class and REST framework views, and the identification of users."""

from types import SimpleNamespace

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth import get_user_model
from django.db import connection, connections
from django.http import HttpResponse
from django.urls import path
from django.utils.decorators import method_decorator
from django.views import View
from django.views.decorators.csrf import csrf_exempt
from rest_framework.decorators import api_view
from rest_framework.response import Response
from rest_framework.views import APIView
from rest_framework.viewsets import ViewSet

from django_ezthrottle.decorators import exempt, policy
from ezthrottle_provider import Customer
from testsupport.frameworks.django_project import FAIR_QUEUE, RATE_HEADERS, hello, serving

pytestmark = pytest.mark.unit


async def hello_async(request):
    return HttpResponse("hello")


class Plain(View):
    def get(self, request):
        return HttpResponse("hello")


class Marked(View):
    @policy(cost=10)
    def get(self, request):
        return HttpResponse("hello")

    def post(self, request):
        return HttpResponse("hello")


class MarkedAsync(View):
    @policy(cost=10)
    async def get(self, request):
        return HttpResponse("hello")


@policy(cost=10)
class WhollyMarked(Plain):
    pass


@method_decorator(policy(cost=10), name="dispatch")
class MarkedByName(Plain):
    pass


class MarkedMethod(View):
    @method_decorator(policy(cost=10))
    def get(self, request):
        return HttpResponse("hello")


class Rest(APIView):
    @policy(cost=10)
    def get(self, request):
        return Response("hello")


class Several(ViewSet):
    def list(self, request):
        return Response("hello")

    @policy(cost=10)
    def export(self, request):
        return Response("hello")


def cost_of(site, path="/", method="get"):
    """What one request is charged, where each costs 1 by itself."""
    response = getattr(site.client, method)(path)
    assert 200 == response.status_code
    return site.seen.events[-1].cost


ten = policy(cost=10)


EXPENSIVE_VIEWS = {
    "function": ten(hello),
    "under csrf_exempt": ten(csrf_exempt(hello)),
    "over csrf_exempt": csrf_exempt(ten(hello)),
    "over a lower cost": ten(policy(cost=2)(hello)),
    "under another policy": policy(priority=3)(ten(hello)),
    "async function": ten(hello_async),
    "class in urls": ten(Plain.as_view()),
    "method": Marked.as_view(),
    "async method": MarkedAsync.as_view(),
    "class": WhollyMarked.as_view(),
    "class by method_decorator": MarkedByName.as_view(),
    "method by method_decorator": MarkedMethod.as_view(),
    "APIView": Rest.as_view(),
    "action of a ViewSet": Several.as_view({"get": "export"}),
    "over api_view": ten(api_view(["GET"])(lambda request: Response("hello"))),
}


@pytest.mark.parametrize("kind", EXPENSIVE_VIEWS)
def test_policy_cost_applies_to_each_kind_of_view(kind):
    with serving(EXPENSIVE_VIEWS[kind], cost="requests", max_concurrent=8) as site:
        assert 10.0 == cost_of(site)
        if kind != "over api_view":  # which allows the methods that it names
            assert 10.0 == cost_of(site, method="head")


def test_policy_applies_only_to_its_view_and_method():
    ten(hello)  # the function may serve other paths too
    with serving(
        path("function", hello),
        path("class", Marked.as_view()),
        path("set", Several.as_view({"get": "list"})),
        cost="requests",
    ) as site:
        assert [1.0, 1.0, 1.0] == [
            cost_of(site, "/function"),
            cost_of(site, "/class", "post"),
            cost_of(site, "/set"),
        ]


def test_policy_in_urls_overrides_class_and_method():
    with serving(policy(cost=3)(Marked.as_view()), cost="requests") as site:
        assert 3.0 == cost_of(site)


def test_view_policy_overrides_route_cost_but_keeps_an_exemption():
    routes = [{"path": "/", "cost": 3, "hold": "first-byte", "exempt": True}]
    with serving(policy(cost=10)(hello), routes=routes) as site:
        assert set(site.request().headers).isdisjoint(RATE_HEADERS)
    with serving(policy(cost=10)(hello), routes=[{"path": "/", "cost": 3}], cost="requests") as site:
        assert 10.0 == cost_of(site)


def test_view_quotas_count_by_status_and_reported_cost():
    def login(request):
        request.META["ezthrottle.cost"] = {"tokens": 40}
        return HttpResponse(status=int(request.GET["status"]))

    failed = policy(quota="2/hour", quota_statuses=[401])
    large = policy(quota="100 tokens/hour")
    with serving(path("login", failed(login)), path("model", large(login))) as site:
        assert [401, 200, 401, 429] == [
            site.request(f"/login?status={code}").status_code for code in (401, 200, 401, 200)
        ]
        assert [200, 200, 200, 429] == [site.request("/model?status=200").status_code for _ in range(4)]


def test_exempt_view_passes_untouched():
    for view in (exempt(hello), exempt(hello_async), exempt(Plain.as_view()), exempt(ten(hello))):
        with serving(view) as site:
            response = site.request()
            assert (b"hello", []) == (response.content, site.seen.events)
            assert set(response.headers).isdisjoint(RATE_HEADERS)


@pytest.mark.parametrize("wrong", [{"cost": 0}, {"hold": "for ever"}, {"priority": 10}])
def test_invalid_policy_raises_at_decoration(wrong):
    with pytest.raises(ValueError, match="must be"):
        policy(**wrong)


# Identifying the caller


@pytest.fixture
def users():
    """Two users of the project, who have accounts in its database."""
    model = get_user_model()
    with connection.schema_editor() as editor:
        editor.create_model(model)
    yield [model.objects.create_user(name) for name in ("anna", "ben")]
    with connection.schema_editor() as editor:
        editor.delete_model(model)
    connection.close()


WITH_USERS = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    FAIR_QUEUE,
]


async def test_session_users_are_identified_under_wsgi_and_asgi(users):
    def serve():
        with serving(middleware=WITH_USERS, identify="user", trust_keys=False) as site:
            for user in users:
                site.client.force_login(user)
                site.request()
            site.client.logout()
            site.request()
            return site.customers

    first, second, nobody = await sync_to_async(serve)()
    assert "user:" == first[:5] == second[:5]
    assert first != second
    assert nobody.startswith("ip:")
    with serving(middleware=WITH_USERS, identify="user", trust_keys=False, secret="one for both") as site:
        await site.async_client.aforce_login(users[0])
        await site.request_async()
        assert site.customers[0].startswith("user:")
    await sync_to_async(connections.close_all)()


def test_user_is_identified_by_primary_key_not_display_name(monkeypatch):
    def authenticating(get_response):
        def middleware(request):
            request.user = SimpleNamespace(is_authenticated=True, pk=request.headers["as"], display_name="John")
            return get_response(request)

        return middleware

    monkeypatch.setattr("testsupport.frameworks.django_project.authenticating", authenticating, raising=False)
    with serving(
        middleware=["testsupport.frameworks.django_project.authenticating", FAIR_QUEUE],
        identify="user",
        trust_keys=False,
    ) as site:
        for pk in ("1", "2", "1"):
            site.client.get("/", headers={"as": pk})
        first, second, third = site.customers
        assert first == third != second


def test_user_is_not_loaded_unless_needed(monkeypatch):
    def authenticating(get_response):
        def middleware(request):
            type(request).user = property(lambda self: pytest.fail("the user was loaded"))
            try:
                return get_response(request)
            finally:
                del type(request).user

        return middleware

    monkeypatch.setattr("testsupport.frameworks.django_project.authenticating", authenticating, raising=False)
    middleware = ["testsupport.frameworks.django_project.authenticating", FAIR_QUEUE]
    for options in ({}, {"identify": "user", "enabled": False}, {"identify": "user", "exempt": ["/"]}):
        with serving(middleware=middleware, **options) as site:
            assert b"hello" == site.request().content


@pytest.mark.parametrize("asynchronous", [True, False])
def test_resolve_may_use_the_database_and_leaves_no_connection_open(asynchronous):
    opened = []

    def query_database(key):
        with connection.cursor() as cursor:
            cursor.execute("SELECT 'acme'")
            opened.append(connections["default"].connection)
            return Customer(cursor.fetchone()[0])

    async def query_database_async(key):
        return await sync_to_async(query_database)(key)

    with serving(trust_keys=False, resolve=query_database_async if asynchronous else query_database) as site:
        site.request(key="any")
        assert ["id:acme"] == site.customers
        (one,) = opened
        with pytest.raises(Exception, match="closed database"):
            one.execute("SELECT 1")


def test_resolve_leaves_the_transaction_of_a_test_alone():
    from django.db.transaction import atomic

    from django_ezthrottle.connections import closing_connections

    with atomic():
        connection.cursor().execute("SELECT 1")
        closing_connections(lambda key: None)("any")
        connection.cursor().execute("SELECT 1")
    connection.close()
