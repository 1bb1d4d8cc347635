"""A user of Django is "user 4" in messages, and is not the customer 4."""

from types import SimpleNamespace

import pytest
from django.http import HttpResponse

from django_ezthrottle.conf import provider
from ezthrottle_provider import set_customer
from testsupport.frameworks.django_project import serving


@pytest.mark.parametrize(("names_customer", "account", "expected"), [(False, "user:4", "user 4"), (True, "id:4", "4")])
def test_the_logged_in_user_is_called_a_user_and_a_named_customer_is_not(
    names_customer: bool, account: str, expected: str
) -> None:
    def view(request):
        request.user = SimpleNamespace(pk=4, is_authenticated=True)
        if names_customer:
            set_customer(request, 4)
        return HttpResponse()

    with serving(view, trust_keys=False) as site:
        site.request()
        assert ["4"] * names_customer == list(provider().runtime.identity.directory.accounts)
        assert expected == provider().runtime.monitor.label(account)
