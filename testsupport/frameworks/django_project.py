"""A Django project for tests, which is configured once in a process: ``with serving(view) as site: site.request()``."""

import atexit
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import django
from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.test import AsyncClient, Client, override_settings
from django.urls import path

from ezthrottle_provider import Provider
from ezthrottle_provider.testing import FakeClock, RecordingHook

__all__ = ["FAIR_QUEUE", "RATE_HEADERS", "Site", "hello", "serving"]

FAIR_QUEUE = "django_ezthrottle.middleware.FairQueueMiddleware"
RATE_HEADERS = {"x-ezthrottle-rps", "x-ezthrottle-max-concurrent", "x-ezthrottle-account-queue"}

if not settings.configured:
    _folder = tempfile.mkdtemp(prefix="ezthrottle-")
    atexit.register(shutil.rmtree, _folder, ignore_errors=True)
    settings.configure(
        ALLOWED_HOSTS=["*"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": str(Path(_folder, "db.sqlite3"))}},
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django_ezthrottle", "rest_framework"],
        LOGGING_CONFIG=None,
        MIDDLEWARE=[FAIR_QUEUE],
        ROOT_URLCONF=(),
        SECRET_KEY="for tests",
        SESSION_ENGINE="django.contrib.sessions.backends.signed_cookies",
        USE_TZ=True,
    )
    django.setup()


def hello(request: HttpRequest) -> HttpResponse:
    return HttpResponse("hello")


class Site:
    """The project while it serves some views: its provider, its recorded events, and Django's test clients."""

    def __init__(self, provider: Provider, clock: FakeClock) -> None:
        self.provider = provider
        self.clock = clock
        self.seen = RecordingHook()
        self.client = Client(raise_request_exception=False)
        self.async_client = AsyncClient(raise_request_exception=False)
        provider.hooks.add(self.seen)

    def request(self, path: str = "/", key: str | None = None, **headers: str) -> Any:
        return self.client.get(path, headers=_with_key(headers, key))

    async def request_async(self, path: str = "/", key: str | None = None, **headers: str) -> Any:
        # With ``headers=``, the client of Django 5.2.0 would send x_api_key, which is another header.
        return await self.async_client.get(path, **_with_key(headers, key))

    @property
    def in_flight(self) -> int:
        return self.provider.snapshot().pools[0].in_flight

    @property
    def customers(self) -> list[str]:
        """The customers of the finished requests, in order."""
        return [event.customer for event in self.seen.events if type(event).__name__ == "Finished"]


def _with_key(headers: Mapping[str, str], key: str | None) -> dict[str, str]:
    return dict(headers) if key is None else {**headers, "x-api-key": key}


@contextmanager
def serving(
    *views: Callable[..., Any] | Any, middleware: Sequence[str] = (FAIR_QUEUE,), **options: Any
) -> Iterator[Site]:
    """Serve a view at ``/``, or URL patterns, behind one slot; ``options`` are those of ``EZTHROTTLE``."""
    from django_ezthrottle.conf import provider

    clock = FakeClock(100.0)
    patterns = tuple(path("", view) if callable(view) else view for view in views or (hello,))
    config = {"max_concurrent": 1, "trust_keys": True, "clock": clock, **options}
    with override_settings(ROOT_URLCONF=patterns, MIDDLEWARE=list(middleware), EZTHROTTLE=config):
        yield Site(provider(), clock)
