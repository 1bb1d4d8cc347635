"""A user of Django is "user 4" in messages, and keeps its account."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from django.http import HttpResponse

from django_ezthrottle.conf import provider
from ezthrottle_provider import set_customer
from testsupport.frameworks.django_project import serving


@pytest.mark.parametrize(("names_customer", "expected"), [(False, "user 4"), (True, "4")])
def test_the_logged_in_user_is_called_a_user_and_a_named_customer_is_not(names_customer: bool, expected: str) -> None:
    def view(request):
        request.user = SimpleNamespace(pk=4, is_authenticated=True)
        if names_customer:
            set_customer(request, 4)
        return HttpResponse()

    with serving(view, trust_keys=False) as site:
        site.request()
        assert ["4"] == list(provider().directory.accounts)
        assert expected == provider().monitor.label("id:4")
