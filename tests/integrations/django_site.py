"""A Django project as servers load it, with async views under ASGI; ``/state`` reports the state of its queue.

Between ``/hold`` and ``/release``, ``/work`` does not end and ``/stream`` stops after its first chunk. The rest of the
config comes from the environment.
"""

import asyncio
import threading

from django.conf import settings
from django.http import HttpRequest, HttpResponse, JsonResponse, StreamingHttpResponse
from django.urls import path

from django_ezthrottle.conf import provider
from django_ezthrottle.decorators import exempt

__all__ = ["asgi", "urlpatterns", "wsgi"]

CHUNK = b"x" * 2_000  # a large one lends its slot to a waiting request if sending it takes a while

settings.configure(
    ALLOWED_HOSTS=["*"],
    EZTHROTTLE={"max_concurrent": 2, "max_wait": 60, "trust_keys": True},
    INSTALLED_APPS=["django_ezthrottle"],
    MIDDLEWARE=["django_ezthrottle.middleware.FairQueueMiddleware", "django.middleware.common.CommonMiddleware"],
    ROOT_URLCONF=__name__,
)
served: list[None] = []  # one for each request that reached ``work``
released = threading.Event()
released.set()


@exempt
def switch(request: HttpRequest) -> HttpResponse:
    (released.clear if request.path == "/hold" else released.set)()
    return HttpResponse()


def work(request: HttpRequest) -> HttpResponse:
    served.append(None)
    released.wait()
    return HttpResponse("done\n")


async def work_async(request: HttpRequest) -> HttpResponse:
    served.append(None)
    await asyncio.to_thread(released.wait)
    return HttpResponse("done\n")


def stream(request: HttpRequest) -> StreamingHttpResponse:
    def chunks():
        for _ in range(3):
            yield CHUNK
            released.wait()

    return StreamingHttpResponse(chunks())


async def stream_async(request: HttpRequest) -> StreamingHttpResponse:
    async def chunks():
        for _ in range(3):
            yield CHUNK
            await asyncio.to_thread(released.wait)

    return StreamingHttpResponse(chunks())


def broken(request: HttpRequest) -> HttpResponse:
    raise LookupError("expected failure")


@exempt
def state(request: HttpRequest) -> HttpResponse:
    one = provider()
    (pool,) = one.snapshot().pools
    server = one.runtime.hosting.server
    slots = {"in_flight": pool.in_flight, "waiting": pool.waiting}
    return JsonResponse({**slots, "server": server and [server.name, server.threads], "served": len(served)})


urlpatterns = [path("broken", broken), path("state", state), path("hold", switch), path("release", switch)]


def wsgi():
    from django.core.wsgi import get_wsgi_application

    urlpatterns.extend([path("work", work), path("stream", stream)])
    return get_wsgi_application()


def asgi():
    from django.core.asgi import get_asgi_application

    urlpatterns.extend([path("work", work_async), path("stream", stream_async)])
    return get_asgi_application()
