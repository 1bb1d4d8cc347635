"""``mysite``: a Django project as ``startproject`` makes it, for the examples that are pasted into one."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import django
from asking import ask, paced, verifies
from django.conf import settings
from django.core.checks import run_checks
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path

from ezthrottle_provider import get_customer

__all__ = ["BASE_DIR", "INSTALLED_APPS", "MIDDLEWARE", "ask", "knows_users", "serve", "site_of", "verifies"]

BASE_DIR = Path.cwd()
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]


def hello(request: HttpRequest) -> HttpResponse:
    """Say whom a request counts for, in a view that looks at its user."""
    return HttpResponse(f"{request.user} {get_customer(request)}")


urlpatterns = [path("", hello)]


def serve(names: Mapping[str, Any]) -> Any:
    """Return the project with the settings among ``names``, in which our own checks find nothing wrong."""
    given = {name: value for name, value in names.items() if name.isupper()}
    defaults = {
        "ALLOWED_HOSTS": ["*"],
        "DATABASES": {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}},
        "ROOT_URLCONF": __name__,
        "SECRET_KEY": "for tests",
        "USE_TZ": True,
    }
    settings.configure(**{**defaults, **given})
    django.setup()
    if "django_ezthrottle" in settings.INSTALLED_APPS:
        found = run_checks(tags=["ezthrottle"], include_deployment_checks=True)
        assert not found, found
    return get_wsgi_application()


def knows_users() -> None:
    """Check that whoever is logged in is a customer."""
    from django.contrib.auth.models import User
    from django.test import Client

    call_command("migrate", verbosity=0)
    client = Client()
    stranger = Client()
    client.force_login(User.objects.create_user("anna"))
    assert ["anna user:1", "AnonymousUser ip:127.0.0.1"] == [one.get("/").text for one in (client, stranger)]


def site_of(**views: Any) -> dict[str, bool]:
    """Serve some views at their names; returns whether each queues."""
    from django.test import Client, override_settings

    with override_settings(ROOT_URLCONF=tuple(path(name, view) for name, view in views.items())):
        return {name: paced(Client().get(f"/{name}")) for name in views}
