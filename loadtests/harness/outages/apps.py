"""Apps as their frameworks' tutorials write them, on PostgreSQL: without a limiter, behind the usual one, or ours.

Each public function is a factory for a server's command line. ``trials`` sets the variables that are read here.
Annotations are not postponed, because FastAPI could not look up the names that are imported in a function.
"""

import os
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from ezthrottle_provider import set_customer

_LIMITER: Final = os.environ["APP_LIMITER"]
_RATE: Final = os.environ["APP_RATE"]
_REDIS_URL: Final = os.environ["APP_REDIS_URL"]
_DATABASE_URL: Final = os.environ["APP_DATABASE_URL"]
_PATHS: Final = ("/items", "/export")
# A foreign key takes this lock on the row that it refers to, so it waits while a migration has locked that row.
_QUERY: Final = "SELECT work({seconds}) FROM (SELECT FROM accounts WHERE id = {account} FOR KEY SHARE) AS account"
_NAMED_QUERY: Final = _QUERY.format(seconds=":seconds", account=":account")

urlpatterns: list[Any] = []


def fastapi_async() -> Any:
    return _fastapi_async("asyncpg")


def fastapi_psycopg() -> Any:
    """Prepared statements do not survive PgBouncer's transaction mode."""
    return _fastapi_async("psycopg", prepare_threshold=None)


def _fastapi_async(driver: str, **connect_args: Any) -> Any:
    from fastapi import Depends, Request
    from sqlalchemy import text
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    engine = create_async_engine(_url_for(driver), connect_args=connect_args)

    async def get_session() -> Any:
        async with AsyncSession(engine) as session:
            yield session

    async def authenticate(request: Request) -> str:
        return _authenticate(request)

    async def view(request: Request, s: float, account: str = Depends(authenticate), session=Depends(get_session)):  # noqa: B008
        await session.execute(text(_NAMED_QUERY), {"seconds": s, "account": account})
        await session.commit()

    return _fastapi_app(view)


def fastapi_limited() -> Any:
    """FastAPI's own limit on the sessions, which is the size of the pool."""
    return fastapi_def(max_concurrency=15)


def fastapi_def(max_concurrency: int | None = None) -> Any:
    from fastapi import Depends, Request
    from sqlalchemy import create_engine, text
    from sqlalchemy.orm import Session

    engine = create_engine(_url_for("psycopg"))

    def get_session() -> Any:
        with Session(engine) as session:
            yield session

    async def authenticate(request: Request) -> str:
        return _authenticate(request)

    database = Depends(get_session, max_concurrency=max_concurrency)

    def load_account(account: str = Depends(authenticate), session=database) -> str:
        session.execute(text("SELECT id FROM accounts WHERE id = :account"), {"account": account})
        return account

    def view(request: Request, s: float, account: str = Depends(load_account), session=database):
        session.execute(text(_NAMED_QUERY), {"seconds": s, "account": account})
        session.commit()

    return _fastapi_app(view)


def _fastapi_app(view: Any) -> Any:
    from fastapi import FastAPI
    from slowapi import Limiter, _rate_limit_exceeded_handler
    from slowapi.errors import RateLimitExceeded

    from starlette_ezthrottle import FairQueueMiddleware

    app = FastAPI()
    if _LIMITER == "ours":
        app.add_middleware(FairQueueMiddleware, state_dir=str(Path.cwd()))
    if _LIMITER == "peer":
        app.state.limiter = Limiter(key_func=_account_of, storage_uri=_REDIS_URL)
        app.add_exception_handler(RateLimitExceeded, _rate_limit_exceeded_handler)
        view = app.state.limiter.shared_limit(_RATE, scope="app")(view)

    for path in _PATHS:
        app.get(path)(view)
    return app


def django_asgi() -> Any:
    from django.core.asgi import get_asgi_application

    _configure_django(OPTIONS={"pool": {"min_size": 15}})
    return get_asgi_application()


def django_wsgi() -> Any:
    from django.core.wsgi import get_wsgi_application

    _configure_django(CONN_MAX_AGE=600)
    return get_wsgi_application()


def _configure_django(**options: Any) -> None:
    from django.conf import settings
    from django.db import connection
    from django.http import HttpResponse
    from django.urls import path
    from django_ratelimit.core import is_ratelimited

    def view(request: Any) -> Any:
        account = _authenticate(request)
        rate = _RATE.replace("second", "s")
        if _LIMITER == "peer" and is_ratelimited(request, "app", key="header:x-api-key", rate=rate, increment=True):
            return HttpResponse(status=429)
        with connection.cursor() as cursor:
            cursor.execute(_QUERY.format(seconds="%s", account="%s"), [float(request.GET["s"]), account])
        return HttpResponse("ok")

    url = urlsplit(_DATABASE_URL)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": url.username, **options}
    settings.configure(
        ROOT_URLCONF=__name__,
        SECRET_KEY="s" * 50,
        ALLOWED_HOSTS=["*"],
        DATABASES={"default": {**database, "HOST": url.hostname, "PORT": url.port}},
        CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": _REDIS_URL}},
        MIDDLEWARE=["django_ezthrottle.middleware.FairQueueMiddleware"] if _LIMITER == "ours" else [],
        EZTHROTTLE={"state_dir": str(Path.cwd())},
    )
    urlpatterns.extend(path(one.lstrip("/"), view) for one in _PATHS)


def flask() -> Any:
    from flask import Flask, request
    from flask_limiter import Limiter
    from flask_sqlalchemy import SQLAlchemy
    from sqlalchemy import text

    from flask_ezthrottle import FairQueue

    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = _url_for("psycopg")
    database = SQLAlchemy(app)
    if _LIMITER == "ours":
        FairQueue(app, state_dir=str(Path.cwd()))
    if _LIMITER == "peer":
        Limiter(lambda: _account_of(request), app=app, application_limits=[_RATE], storage_uri=_REDIS_URL)

    def view() -> str:
        values = {"seconds": float(request.args["s"]), "account": _authenticate(request)}
        database.session.execute(text(_NAMED_QUERY), values)
        database.session.commit()
        return "ok"

    for path in _PATHS:
        app.get(path)(view)
    return app


def _url_for(driver: str) -> str:
    return _DATABASE_URL.replace("postgresql:", f"postgresql+{driver}:")


def _account_of(request: Any) -> str:
    return request.headers["x-api-key"]


def _authenticate(request: Any) -> str:
    account = _account_of(request)
    if _LIMITER == "ours":
        set_customer(request, account)
    return account
