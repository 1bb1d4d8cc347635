"""``max_streams`` holds for the user whom a Django view finds, also with a login that is new."""

from types import SimpleNamespace

import pytest
from asgiref.sync import async_to_sync
from django.http import HttpResponse

from django_ezthrottle.conf import provider
from ezthrottle_provider import set_customer
from testsupport.frameworks.django_project import serving

OPTIONS = {"trust_keys": False, "max_streams": 1, "routes": [{"path": "/", "hold": "none"}]}


def log_in(request):
    request.user = SimpleNamespace(pk=4, is_authenticated=True)


def streams_of(*accounts):
    return HttpResponse(repr([provider().runtime.streams.of(account) for account in accounts]))


@pytest.mark.parametrize("is_async", [False, True])
def test_a_stream_counts_for_its_user_and_is_rejected_if_that_has_too_many(is_async):
    def view(request):
        log_in(request)
        return streams_of("ip:127.0.0.1", "user:4")

    with serving(view, **OPTIONS) as site:
        send = async_to_sync(site.request_async) if is_async else site.request
        streams = site.provider.runtime.streams
        assert b"[0, 1]" == send(key="first").content

        streams.open("user:4")
        assert 429 == send(key="second").status_code
        assert 1 == streams.total()


def test_a_named_customer_keeps_the_stream_when_the_user_is_loaded_later():
    def view(request):
        set_customer(request, "acme")
        log_in(request)
        return streams_of("id:acme", "user:4")

    with serving(view, **OPTIONS) as site:
        assert b"[1, 0]" == site.request(key="first").content
