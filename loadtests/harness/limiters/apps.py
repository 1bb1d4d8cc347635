"""One app in four frameworks: without a limiter, behind the framework's usual one, or behind ours.

Each public function is a factory for a server's command line. ``setups.serving`` sets the variables that are read here.
Annotations are not postponed, because FastAPI could not look up the names that are imported in a function.
"""

import os
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final

from ezthrottle_provider import set_customer

_HAS_PLAN: Final = os.environ["APP_LIMITER"] == "plan"
_IS_OURS: Final = os.environ["APP_LIMITER"] == "ours" or _HAS_PLAN
_IS_PEER: Final = os.environ["APP_LIMITER"] == "peer"
_QUOTA: Final = os.environ["APP_QUOTA"]
_STATEMENTS: Final = int(os.environ["APP_STATEMENTS"])
_REDIS_URL: Final = os.environ["APP_REDIS_URL"]


def fastapi() -> Any:
    from fastapi import FastAPI, Request
    from slowapi import Limiter, _rate_limit_exceeded_handler
    from slowapi.errors import RateLimitExceeded

    from starlette_ezthrottle import FairQueueMiddleware

    app = FastAPI()

    query = _sqlalchemy_query()

    def def_view(request: Request) -> str:
        _authenticate(request)
        query()
        return "done"

    async def async_view(request: Request) -> str:
        _authenticate(request)
        return "done"

    view: Any = def_view if _STATEMENTS else async_view
    if _IS_OURS:
        app.add_middleware(FairQueueMiddleware, **_our_config())
    if _IS_PEER:
        app.state.limiter = Limiter(key_func=_customer, storage_uri=_REDIS_URL or "memory://")
        app.add_exception_handler(RateLimitExceeded, _rate_limit_exceeded_handler)
        view = app.state.limiter.limit(_QUOTA)(view)

    app.get("/")(view)
    return app


def flask() -> Any:
    from flask import Flask, request
    from flask_limiter import Limiter

    from flask_ezthrottle import FairQueue

    app = Flask(__name__)
    query = _sqlalchemy_query()

    @app.get("/")
    def view() -> str:
        _authenticate(request)
        query()
        return "done"

    if _IS_OURS:
        FairQueue(app, **_our_config())
    if _IS_PEER:
        Limiter(lambda: _customer(request), app=app, default_limits=[_QUOTA], storage_uri=_REDIS_URL or "memory://")
    return app


def django() -> Any:
    from django.http import HttpResponse
    from django_ratelimit.decorators import ratelimit

    _configure_django()

    def view(request: Any) -> HttpResponse:
        # By default django-ratelimit raises an error, which becomes a 403 and is logged with its traceback.
        if _IS_PEER and request.limited:
            return HttpResponse(status=429)
        _authenticate(request)
        _django_query()
        return HttpResponse("done")

    if _IS_PEER:
        amount, period = _QUOTA.split("/")
        view = ratelimit(key="header:authorization", rate=f"{amount}/{period[0]}", block=False)(view)
    return _django_app(view)


def rest_framework() -> Any:
    # REST framework reads the settings when it is imported.
    _configure_django(REST_FRAMEWORK={"DEFAULT_THROTTLE_RATES": {"user": _QUOTA}})

    from rest_framework.authentication import BaseAuthentication
    from rest_framework.response import Response
    from rest_framework.throttling import UserRateThrottle
    from rest_framework.views import APIView

    class Authentication(BaseAuthentication):
        """Both limiters find the customer in the user that this returns."""

        def authenticate(self, request: Any) -> tuple[Any, None]:
            return SimpleNamespace(pk=_customer(request), is_authenticated=True), None

    class View(APIView):
        authentication_classes = (Authentication,)
        throttle_classes = (UserRateThrottle,) if _IS_PEER else ()

        def get(self, request: Any) -> Response:
            _django_query()
            return Response("done")

    return _django_app(View.as_view())


def _customer(request: Any) -> str:
    return request.headers["authorization"].removeprefix("Token ")


def _authenticate(request: Any) -> None:
    customer = _customer(request)
    if _IS_OURS:
        set_customer(request, customer)


def _sqlalchemy_query() -> Callable[[], None]:
    if not _STATEMENTS:
        return lambda: None

    from sqlalchemy import create_engine

    engine = create_engine("sqlite:///shop.db")

    def query() -> None:
        with engine.connect() as connection:
            for _ in range(_STATEMENTS):
                connection.exec_driver_sql("SELECT 1").all()

    return query


def _django_query() -> None:
    if not _STATEMENTS:
        return

    from django.db import connection

    with connection.cursor() as cursor:
        for _ in range(_STATEMENTS):
            cursor.execute("SELECT 1")


def _our_config() -> dict[str, Any]:
    config: dict[str, Any] = {"tiers": {"default": {"quota": _QUOTA}}}
    if _HAS_PLAN:
        config["tiers"]["default"] |= {"rps": 5_000, "burst": 100, "max_concurrent": 10}
    if _REDIS_URL:
        config.update(redis_url=_REDIS_URL, namespace="comparison", secret="the secret of a benchmark on loopback")
    return config


def _configure_django(**more: Any) -> None:
    from django.conf import settings

    middleware = ["django.middleware.security.SecurityMiddleware", "django.middleware.common.CommonMiddleware"]
    if _IS_OURS:
        middleware.append("django_ezthrottle.middleware.FairQueueMiddleware")
        more.update(INSTALLED_APPS=["django_ezthrottle"], EZTHROTTLE=_our_config())

    # Django's own backend for Redis builds a client for each command, which would count against the peers.
    if _IS_PEER and _REDIS_URL:
        more["CACHES"] = {"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": _REDIS_URL}}

    if _STATEMENTS:
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "CONN_MAX_AGE": None}
        more["DATABASES"] = {"default": database}

    settings.configure(ALLOWED_HOSTS=["*"], MIDDLEWARE=middleware, SECRET_KEY="load test", **more)


def _django_app(view: Any) -> Any:
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application
    from django.urls import path

    settings.ROOT_URLCONF = (path("", view),)
    return get_wsgi_application()
