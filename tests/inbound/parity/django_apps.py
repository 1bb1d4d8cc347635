"""Django with what is usual there, for both kinds of servers."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final

import django
from django.conf import settings
from django.http import HttpRequest, HttpResponse, JsonResponse, StreamingHttpResponse
from django.urls import re_path

from tests.inbound.parity.captured_output import QUEUE, hold, report

__all__ = ["DJANGO", "make_django"]


def show(request: HttpRequest) -> HttpResponse:
    return JsonResponse(report(request.body, getattr(request, "session", {}), getattr(request, "user", None)))


def echo(request: HttpRequest) -> HttpResponse:
    return HttpResponse(request.body)


def reject(request: HttpRequest) -> HttpResponse:
    return HttpResponse("no", status=401)


def fail(request: HttpRequest) -> HttpResponse:
    raise LookupError("expected failure")


def stream(request: HttpRequest, chunks: Iterator[bytes], **options: Any) -> StreamingHttpResponse:
    async def in_threads() -> AsyncIterator[bytes]:
        while chunk := await asyncio.to_thread(next, chunks, b""):
            yield chunk

    return StreamingHttpResponse(in_threads() if hasattr(request, "scope") else chunks, **options)


def follow(request: HttpRequest) -> StreamingHttpResponse:
    return stream(request, iter([b"hello"]), headers={"content-length": "5"})


def keep(request: HttpRequest) -> StreamingHttpResponse:
    return stream(request, hold(request.META["QUERY_STRING"]))


urlpatterns = [
    re_path("^$", show),
    re_path("^echo$", echo),
    re_path("^reject$", reject),
    re_path("^fail$", fail),
    re_path("^follow/$", follow),
    re_path("^hold/$", keep),
]

DJANGO: Final = {
    "django": [],
    "django with the usual": [
        "django.middleware.security.SecurityMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.common.CommonMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
        "django.middleware.clickjacking.XFrameOptionsMiddleware",
    ],
    "django with gzip": ["django.middleware.gzip.GZipMiddleware", "django.middleware.http.ConditionalGetMiddleware"],
}


def make_django(stack: str, handler: Callable[[], Any], *, queued: bool) -> Any:
    if not settings.configured:
        settings.configure(
            ALLOWED_HOSTS=["*"],
            EZTHROTTLE=QUEUE,
            INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django_ezthrottle"],
            ROOT_URLCONF=__name__,
            SECRET_KEY="only for this test",
            SESSION_ENGINE="django.contrib.sessions.backends.signed_cookies",
        )
        django.setup()
    ours = ["django_ezthrottle.middleware.FairQueueMiddleware"] if queued else []
    settings.MIDDLEWARE = DJANGO[stack] + ours
    return handler()
