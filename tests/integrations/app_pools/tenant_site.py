"""A Django site whose middleware selects a tenant on its connection. The queue's clock moves only with /advance."""

import json
import os
import threading
import time
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

from django.conf import settings
from django.db import connection
from django.http import HttpResponse, HttpResponseRedirect, JsonResponse, StreamingHttpResponse
from django.urls import path
from django.views.decorators.cache import never_cache

from django_ezthrottle import forecasts
from django_ezthrottle.conf import provider
from django_ezthrottle.decorators import exempt, policy
from ezthrottle_provider import nested_headers, set_customer
from ezthrottle_provider.ledger import file_store, ledger
from ezthrottle_provider.testing import FakeClock

OURS = "django_ezthrottle.middleware.FairQueueMiddleware"
CLOCK = FakeClock(100.0)

lock = threading.Lock()
connected = set()  # the requests that are inside the tenant middleware
cached = set()


class User:
    is_authenticated = True

    def __init__(self, name):
        self.pk = name


def wait_for(file):
    while not Path(file).exists():
        time.sleep(0.01)


def tenant(get_response):
    """The headers X-Before, X-After, X-Answer and X-Urls make it wait, respond itself, or choose other URLs."""

    def respond(request, name):
        if "x-before" in request.headers:
            wait_for(request.headers["x-before"])
        if "x-urls" in request.headers:
            request.urlconf = OTHER_URLS
        request.user = User(request.headers.get("x-user", name))
        if os.environ.get("NAMES_CUSTOMERS"):
            set_customer(request, name)

        match request.headers.get("x-answer"):
            case "redirect":
                return HttpResponseRedirect("/elsewhere")
            case "error":
                raise RuntimeError("the middleware has failed")
            case "replace":
                get_response(request)
                return HttpResponse(status=304)
        if request.path in cached:
            return HttpResponse("cached")
        return get_response(request)

    def middleware(request):
        if request.path.startswith("/-/"):
            return get_response(request)

        name = request.headers.get("x-api-key", "nobody")
        if not os.environ.get("NEVER_CONNECTS"):
            connection.cursor().execute("SELECT set_config('application_name', %s, false)", [name])
        with lock:
            connected.add(request)
        try:
            response = respond(request, name)
            if "x-after" in request.headers:
                wait_for(request.headers["x-after"])
        finally:
            with lock:
                connected.remove(request)
        response["Access-Control-Allow-Origin"] = "*"
        return response

    return middleware


def items(request, **ids):
    with connection.cursor() as cursor:
        cursor.execute("SHOW application_name")
        return HttpResponse(cursor.fetchone()[0])


def hold(request):
    Path("holding").touch()
    wait_for("release")
    return HttpResponse()


def page(request, id):
    cached.add(request.path)
    return HttpResponse("rendered")


def outer(request):
    headers = {"x-api-key": request.headers["x-api-key"], "host": request.get_host(), **nested_headers(request)}
    with urlopen(Request(f"http://127.0.0.1:{request.get_port()}/items/1", headers=headers)) as response:
        return HttpResponse(response.read())


def stream(request):
    async def chunks():
        yield b"rows"

    return StreamingHttpResponse(chunks() if hasattr(request, "scope") else [b"rows"])


@never_cache
def state(request):
    [pool, *_] = provider().snapshot().pools
    return JsonResponse({"running": pool.in_flight, "queued": pool.waiting, "connected": len(connected)})


def advance(request, seconds):
    CLOCK.advance(seconds)
    return HttpResponse()


def pause(request, customer):
    provider().pause(customer)
    return HttpResponse()


def off(request):
    provider().off()
    return HttpResponse()


urlpatterns = [
    path("items/<int:id>", items),
    path("named/<slug:id>", items),
    path("limited", policy(quota="3/day")(items)),
    path("free", exempt(items)),
    path("hold", hold),
    path("pages/<int:id>", page),
    path("outer", outer),
    path("stream", stream),
    path("-/state", state),
    path("-/advance/<int:seconds>", advance),
    path("-/pause/<customer>", pause),
    path("-/off", off),
]
OTHER_URLS = (path("items/<int:id>", exempt(items)), path("limited", items))


def configure():
    url = urlsplit(os.environ["DATABASE_URL"])
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": url.username}
    database |= {"HOST": url.hostname, "PORT": url.port} | json.loads(os.environ.get("DATABASE", "{}"))

    middleware = [f"{__name__}.tenant", OURS]
    if os.environ.get("OURS_FIRST"):
        middleware.reverse()
    if os.environ.get("SITE_CACHE"):
        update, fetch = (f"django.middleware.cache.{name}CacheMiddleware" for name in ("Update", "FetchFrom"))
        middleware += [update, fetch]
    options = {"state_dir": str(Path.cwd()), "clock": CLOCK, "max_concurrent": 1, "max_wait": 120, "exempt": ["/-/*"]}
    settings.configure(
        SECRET_KEY="s" * 50,
        ALLOWED_HOSTS=["*"],
        ROOT_URLCONF=__name__,
        DATABASES={"default": database},
        MIDDLEWARE=["django.middleware.common.CommonMiddleware", *middleware],
        EZTHROTTLE=options | json.loads(os.environ["OPTIONS"]),
    )
    # On a busy machine, the first requests of a burst may take longer than the others wait for them.
    forecasts._MAX_SCOUTING_S = 60.0
    # Likewise a read of a used-up quota, without which a request queues before it is rejected.
    file_store._LOCK_WAIT_S = ledger._FRESH_S = 60.0


def wsgi():
    from django.core.wsgi import get_wsgi_application

    configure()
    return get_wsgi_application()


def asgi():
    from django.core.asgi import get_asgi_application

    configure()
    return get_asgi_application()
