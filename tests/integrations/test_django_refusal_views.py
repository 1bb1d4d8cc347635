"""The view of ``on_refusal`` may return a response that has yet to be rendered, wherever a request is rejected."""

import asyncio
from types import SimpleNamespace

import pytest

from testsupport.frameworks.django_project import FAIR_QUEUE, serving  # first: it configures Django

# isort: split
from django.http import HttpResponse
from django.template import Context, Engine
from django.template.response import TemplateResponse
from django.utils.deprecation import MiddlewareMixin
from rest_framework.decorators import api_view
from rest_framework.response import Response

from ezthrottle_provider import take_quota
from ezthrottle_provider.inbound.scope import CUSTOMER

COMMON = "django.middleware.common.CommonMiddleware"  # it reads the content


def template_of(render):
    return SimpleNamespace(render=lambda context, request: render(request, context))


def page(request, rejection):
    template = Engine().from_string("{{ greeting }}{{ reason }}")
    render = template_of(lambda request, context: template.render(Context(context)))
    return TemplateResponse(request, render, {"reason": rejection.reason}, status=rejection.status)


async def async_page(request, rejection):
    return page(request, rejection)


def missing_page(request, rejection):
    return TemplateResponse(request, "missing.html", status=rejection.status)


def rest_response(request, rejection):
    return Response([rejection.reason], status=rejection.status)


def before_the_view(request):
    return HttpResponse()


def in_the_view(request):
    take_quota(request, {"pages": 1})
    return HttpResponse()


def in_the_template(request):
    return TemplateResponse(request, template_of(lambda request, context: in_the_view(request).content))


def after_the_view(request):
    request.META[CUSTOMER] = "anna"
    return HttpResponse()


class Greeting(MiddlewareMixin):
    def process_template_response(self, request, response):
        response.context_data["greeting"] = "sorry: "
        return response


def second_response(view, on_refusal, *, is_async, middleware=COMMON):
    quota = "1 pages/day" if view in (in_the_view, in_the_template) else "1/day"
    options = {"on_refusal": on_refusal, "tiers": {"default": {"quota": quota}}}
    keys = ["first", "second" if view is after_the_view else "first"]
    with serving(view, middleware=[middleware, FAIR_QUEUE], trust_keys=view is not after_the_view, **options) as site:
        responses = [asyncio.run(site.request_async(key=key)) if is_async else site.request(key=key) for key in keys]
        assert 0 == site.in_flight

    assert [200, 429] == [response.status_code for response in responses]
    assert "retry-after" in responses[1].headers
    return responses[1]


sync_and_async = pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
every_place = pytest.mark.parametrize("view", [before_the_view, in_the_view, in_the_template, after_the_view])


@sync_and_async
@every_place
@pytest.mark.parametrize(
    ("on_refusal", "content"),
    [
        (page, b"quota"),
        (async_page, b"quota"),
        (rest_response, b'["quota"]'),
        (api_view()(rest_response), b'["quota"]'),
    ],
    ids=["template", "async template", "REST response", "REST view"],
)
def test_the_response_is_rendered(view, on_refusal, content, is_async):
    assert content == second_response(view, on_refusal, is_async=is_async).content


@sync_and_async
@every_place
def test_a_template_that_fails_gives_the_default_response(view, is_async, caplog):
    assert "application/problem+json" == second_response(view, missing_page, is_async=is_async)["content-type"]
    assert "the app's own rejection response failed" in caplog.text


@sync_and_async
def test_middleware_may_add_to_the_context_of_a_rejection_before_the_view(is_async):
    response = second_response(before_the_view, page, is_async=is_async, middleware=f"{__name__}.Greeting")
    assert b"sorry: quota" == response.content
