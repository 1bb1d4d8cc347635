"""``loaded_user`` reads private attributes of Django and REST framework. This fails if a new version renames one."""

import subprocess
import sys

import pytest

# Django can be configured only once, so the checks run in a process of their own.
CHECKS = """
import asyncio
from unittest.mock import patch

import django
from django.conf import settings

settings.configure(INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"])
django.setup()

from django.contrib import auth
from django.contrib.auth.middleware import AuthenticationMiddleware
from django.contrib.auth.models import User
from django.http import HttpRequest
from rest_framework.request import Request

from ezthrottle_provider.inbound.scope import loaded_user

def new_request():
    request = HttpRequest()
    request.session = {}
    AuthenticationMiddleware(lambda request: None).process_request(request)
    return request

user = User(pk=7)
request = new_request()
with patch.object(auth, "get_user", return_value=user):
    assert loaded_user(request) is None, "_setup"
    assert 7 == request.user.pk
assert "7" == loaded_user(request).name, "_cached_user"
assert "7" == loaded_user(Request(request)).name, "_request"
assert "_auth_user_id" == auth.SESSION_KEY

if django.VERSION >= (5, 0):
    request = new_request()
    with patch.object(auth, "aget_user", return_value=user):
        asyncio.run(request.auser())
    assert "7" == loaded_user(request).name, "_acached_user"
"""


@pytest.mark.slow
def test_django_user_is_found_once_it_is_loaded_and_is_never_loaded_early():
    result = subprocess.run([sys.executable, "-c", CHECKS], capture_output=True, text=True, check=False)

    assert 0 == result.returncode, result.stderr
