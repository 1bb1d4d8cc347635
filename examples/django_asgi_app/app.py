"""A Django project in one file with async views, and a fair queue for every customer.

Start it:   uvicorn --app-dir examples/django_asgi_app app:app
Try it:     curl -i -H 'authorization: Bearer demo-key-of-ada' http://127.0.0.1:8000/report
            curl -iN -H 'authorization: Bearer demo-key-of-cleo' http://127.0.0.1:8000/stream

A waiting request keeps no thread. The stream releases its slot at its first byte.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpRequest, HttpResponse, JsonResponse, StreamingHttpResponse
from django.urls import path

from django_ezthrottle.decorators import policy
from ezthrottle_provider import Customer

__all__ = ["app", "customer_of", "urlpatterns"]

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1", "localhost"],
    INSTALLED_APPS=["django_ezthrottle"],
    MIDDLEWARE=["django_ezthrottle.middleware.FairQueueMiddleware"],
    ROOT_URLCONF=__name__,
    EZTHROTTLE={"config": Path(__file__).with_name("ezthrottle.toml")},
)

ACCOUNTS: Final = {
    "demo-key-of-ada": Customer("ada", tier="pro"),
    "demo-key-of-cleo": Customer("cleo", tier="free"),
}


async def customer_of(key: str) -> Customer | None:
    """The `resolve` function of ezthrottle.toml. A real app would query a model, with `afirst()`."""
    return ACCOUNTS.get(key)


async def report(request: HttpRequest) -> HttpResponse:
    await asyncio.sleep(0.02)  # what a database would take
    return JsonResponse({"rows": 42})


@policy(hold="first-byte")
async def stream(request: HttpRequest) -> StreamingHttpResponse:
    async def lines() -> AsyncIterator[str]:
        for number in range(5):
            yield f"line {number}\n"
            await asyncio.sleep(0.2)

    return StreamingHttpResponse(lines(), content_type="text/plain")


urlpatterns = [path("report", report), path("stream", stream)]
app = get_asgi_application()
