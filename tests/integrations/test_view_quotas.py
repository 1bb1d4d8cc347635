"""Which quotas a view has, and under which name they count: stacked decorators, shared names, django-ninja."""

import pytest

from testsupport.frameworks.django_project import hello, serving  # first: it configures Django

# isort: split
from django.urls import path
from django.utils.decorators import method_decorator
from django.views import View
from flask import Flask, request
from ninja import NinjaAPI, Router, Schema
from ninja.decorators import decorate_view
from rest_framework.decorators import api_view

from django_ezthrottle.decorators import exempt, policy, policy_of
from ezthrottle_provider.inbound.routes import RoutePolicy, RouteQuota
from flask_ezthrottle import policies

pytestmark = pytest.mark.unit

PLAIN = RoutePolicy("/")


class Item(Schema):
    name: str


def chain(quota):
    return [] if quota is None else [(quota.quotas, quota.statuses, quota.strategy), *chain(quota.inner)]


def flask_quota(app, url):
    found = PLAIN
    with app.test_request_context(url):
        for override in policies.overrides_of(app, request.endpoint, request.method):
            found = override.apply_to(found)
    return found.quota


def test_stacked_quotas_all_hold_and_name_the_one_that_they_replace():
    view = policy(quota="2/minute", strategy="moving-window")(hello)
    view = policy(quota="9/day", quota_statuses=[401])(policy(cost=2)(view))
    quota = policy_of(view, "GET", RoutePolicy("/", quota=RouteQuota("/a*", (), ("1/day",), ()))).quota
    assert [(("9/day",), (401,), "fixed-window"), (("2/minute",), (), "moving-window")] == chain(quota)
    assert ("/a*", "", quota.name) == (quota.replaces, quota.inner.replaces, quota.inner.name)


def test_stacked_quotas_with_one_counter_keep_the_lowest():
    view = policy(quota="5/minute;7/day")(policy(quota="2/minute;9/day")(hello))
    assert [("7/day",), ("2/minute",)] == [link[0] for link in chain(policy_of(view, "GET", PLAIN).quota)]


@pytest.mark.parametrize("decorator", [policy, policies.policy], ids=["django", "flask"])
@pytest.mark.parametrize(("quota", "message"), [("9/day", "24 hours"), (None, "without a quota")])
def test_strategy_without_effect_is_an_error(decorator, quota, message):
    with pytest.raises(ValueError, match=message):
        decorator(quota=quota, strategy="moving-window")


def test_flask_views_with_one_name_are_numbered_deterministically():
    def names():
        app = Flask("example")
        app.add_url_rule("/free", "free", lambda: "")
        for name in "ab":
            view = policies.policy(quota="1/day")(policies.policy(quota="1/hour")(lambda: ""))
            app.add_url_rule(f"/{name}", name, view)
        return [
            (quota.path.rpartition(".")[2], len(chain(quota)))
            for quota in map(flask_quota, [app] * 2, ["/b", "/a"], strict=False)
        ]

    assert [("<lambda>#2", 2), ("<lambda>", 2)] == names() == names()


def test_django_views_with_one_name_have_separate_quotas():
    def one(request): ...
    def two(request): ...

    @method_decorator(policy(quota="1/day"), name="get")
    @method_decorator(policy(quota="1/hour"), name="get")
    class First(View):
        def get(self, request): ...

    @method_decorator(policy(quota="1/day"), name="dispatch")
    class Second(View): ...

    plain = [*(lambda request: None for _ in range(2)), api_view()(one), api_view()(two)]
    views = [First.as_view(), Second.as_view(), *map(policy(quota="1/day"), plain)]
    found = [policy_of(view, "GET", PLAIN).quota for view in views]
    assert (6, 2) == (len({quota.name for quota in found}), len(chain(found[0])))


@pytest.mark.parametrize("place", ["below", "above", "decorate_view"])
def test_operations_of_ninja_have_their_own_settings(place):
    api = NinjaAPI(urls_namespace=place)
    router = Router()

    def add(register, ours, function):
        if place == "above":
            return ours(register(function))
        return register((ours if place == "below" else decorate_view(ours))(function))

    def read(request): ...
    async def write(request, item: Item):
        return item.name

    def free(request): ...

    add(router.get("/a"), policy(quota="1/hour"), read)
    add(router.post("/a"), policy(quota="2/hour"), write)
    add(api.get("/free"), exempt, free)
    api.add_router("/r", router)
    with serving(path("", api.urls)) as site:
        assert (200, []) == (site.request("/free").status_code, site.seen.events)
        assert [200, 429] == [site.request("/r/a").status_code for _ in range(2)]
        posts = [site.client.post("/r/a", {"name": "x"}, content_type="application/json") for _ in range(3)]
        assert ([200, 200, 429], "x") == ([post.status_code for post in posts], posts[0].json())
