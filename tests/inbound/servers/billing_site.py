"""An app whose customers have a quota. INTERFACE selects Django, which has no lifespan events, or Starlette."""

import os

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from ezthrottle_provider import ASGIFairQueue, Customer

OPTIONS = {"config": "ezthrottle.toml", "resolve": lambda key: Customer("acme")}

urlpatterns = [path("", lambda request: HttpResponse(str(os.getpid())))]
settings.configure(
    ALLOWED_HOSTS=["*"],
    EZTHROTTLE=OPTIONS,
    MIDDLEWARE=["django_ezthrottle.middleware.FairQueueMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="of this test",
)


def with_lifespan():
    routes = [Route("/", lambda request: PlainTextResponse(str(os.getpid())))]
    return ASGIFairQueue(Starlette(routes=routes), **OPTIONS)


app = {"asgi": get_asgi_application, "wsgi": get_wsgi_application, "lifespan": with_lifespan}[os.environ["INTERFACE"]]()
