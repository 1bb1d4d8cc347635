"""A Django site on PostgreSQL with a pool of eight. FIRST_QUERY runs in a middleware before ours."""

import json
import os
import time
from dataclasses import asdict
from pathlib import Path
from urllib.parse import urlsplit

from django.conf import settings
from django.db import connection
from django.http import HttpResponse, JsonResponse
from django.urls import path


def query_first(get_response):
    def middleware(request):
        if os.environ.get("FIRST_QUERY") and request.path != "/state":
            connection.cursor().execute(os.environ["FIRST_QUERY"])
        response = get_response(request)
        response["Content-Length"] = len(response.content)
        return response

    return middleware


def items(request):
    with connection.cursor() as cursor:
        cursor.execute("SHOW application_name")
        return HttpResponse(cursor.fetchone()[0])


def hold(request):
    response = items(request)
    Path("holding").touch()
    while not Path("release").exists():
        time.sleep(0.01)
    return response


def state(request):
    from django_ezthrottle.conf import provider

    snapshot = provider().snapshot()
    pools = [asdict(pool) for pool in snapshot.app_pools]
    return JsonResponse({"queued": snapshot.pools[0].waiting, "pool": pools[0] if pools else {}})


urlpatterns = [path("items", items), path("hold", hold), path("state", state)]


def reset(returned):
    """The next request must not find the settings of an earlier one by chance."""
    returned.execute("RESET ALL")


def configure():
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1"}
    pool = {"min_size": 8, "reset": reset}
    database |= {"PORT": urlsplit(os.environ["DATABASE_URL"]).port, "OPTIONS": {"pool": pool}}
    options = {"state_dir": str(Path.cwd()), "exempt": ["/state"], "trust_keys": True, "max_wait": 120}
    settings.configure(
        SECRET_KEY="s" * 50,
        ALLOWED_HOSTS=["*"],
        ROOT_URLCONF=__name__,
        DATABASES={"default": database},
        MIDDLEWARE=[f"{__name__}.query_first", "django_ezthrottle.middleware.FairQueueMiddleware"],
        EZTHROTTLE=options | json.loads(os.environ["OPTIONS"]),
    )


def wsgi():
    from django.core.wsgi import get_wsgi_application

    configure()
    return get_wsgi_application()


def asgi():
    from django.core.asgi import get_asgi_application

    configure()
    return get_asgi_application()
