"""Apps as their frameworks' tutorials have them, with the middleware at its defaults, or without it.

``PLAIN_APP`` names the function that builds ``app``, and ``PLAIN_APP_FAIR=1`` adds the middleware. Most handlers make a
query of 50 ms, for which each process has four connections.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from typing import Any, Final

from ezthrottle_provider import set_customer

_IS_FAIR: Final = os.environ.get("PLAIN_APP_FAIR") == "1"
_CONNECTIONS: Final = 4
_QUERY_S: Final = 0.05
_COMPUTE_S: Final = 0.02

_database = threading.Semaphore(_CONNECTIONS)
_async_database = asyncio.Semaphore(_CONNECTIONS)


def _query() -> None:
    with _database:
        time.sleep(_QUERY_S)


async def _query_async() -> None:
    async with _async_database:
        await asyncio.sleep(_QUERY_S)


async def _block_loop() -> None:
    time.sleep(_COMPUTE_S)  # noqa: ASYNC251 - the mistake that is being measured


def _compute() -> None:
    until = time.thread_time() + _COMPUTE_S
    while time.thread_time() < until:
        sum(range(1_000))


def _authenticate(request: Any) -> None:
    if _IS_FAIR:
        set_customer(request, request.headers["authorization"].removeprefix("Token "))


def fastapi() -> Any:
    from fastapi import Depends, FastAPI, Request

    from starlette_ezthrottle import FairQueueMiddleware

    async def authenticate(request: Request) -> None:
        _authenticate(request)

    authenticate.__annotations__["request"] = Request  # FastAPI cannot look up a name that is imported in a function
    app = FastAPI(dependencies=[Depends(authenticate)])
    app.get("/")(_query_async)
    app.get("/def")(_query)
    app.get("/blocks")(_block_loop)
    if _IS_FAIR:
        app.add_middleware(FairQueueMiddleware)
    return app


def flask() -> Any:
    from flask import Flask, request

    from flask_ezthrottle import FairQueue

    app = Flask(__name__)

    @app.get("/")
    def view() -> str:
        _authenticate(request)
        _query()
        return "done"

    if _IS_FAIR:
        FairQueue(app)
    return app


def django() -> Any:
    from django.core.wsgi import get_wsgi_application

    _configure_django(_django_view)
    return get_wsgi_application()


def django_asgi() -> Any:
    from django.core.asgi import get_asgi_application

    _configure_django(_django_view)
    return get_asgi_application()


def rest_framework() -> Any:
    """Return an app that looks its tokens up in SQLite, and whose handler computes. Start it with ``--preload``."""
    from django.core.management import call_command
    from django.core.wsgi import get_wsgi_application
    from django.db import connection

    _configure_django(
        lambda request: view(request),
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "rest_framework.authtoken"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "app.db"}},
        REST_FRAMEWORK={
            "DEFAULT_AUTHENTICATION_CLASSES": ["rest_framework.authentication.TokenAuthentication"],
            "DEFAULT_PERMISSION_CLASSES": ["rest_framework.permissions.IsAuthenticated"],
        },
    )
    app = get_wsgi_application()

    from django.contrib.auth.models import User
    from rest_framework.authtoken.models import Token
    from rest_framework.decorators import api_view
    from rest_framework.response import Response

    @api_view(["GET"])
    def view(request: Any) -> Response:
        _compute()
        return Response({"users": User.objects.count()})

    call_command("migrate", verbosity=0)
    for name in os.environ["PLAIN_APP_CUSTOMERS"].split():
        Token.objects.create(key=name, user=User.objects.create(username=name))
    connection.close()
    return app


def _django_view(request: Any) -> Any:
    from django.http import HttpResponse

    _authenticate(request)
    _query()
    return HttpResponse("done")


def _configure_django(view: Any, **more: Any) -> None:
    from django.conf import settings
    from django.urls import path

    middleware = ["django.middleware.security.SecurityMiddleware", "django.middleware.common.CommonMiddleware"]
    if _IS_FAIR:
        middleware.append("django_ezthrottle.middleware.FairQueueMiddleware")
    urls = (path("", view),)
    settings.configure(ALLOWED_HOSTS=["*"], MIDDLEWARE=middleware, ROOT_URLCONF=urls, SECRET_KEY="load test", **more)


app = globals()[os.environ["PLAIN_APP"]]()
