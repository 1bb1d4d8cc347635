"""One shop in three frameworks, for real servers. ``SHOP`` names the framework."""

import os
import time

from ezthrottle_provider import set_customer
from ezthrottle_provider.ledger import ledger, patience

CONFIG = "ezthrottle.toml"

# On a busy machine, a worker would take a long wait for the store for an outage, and count by itself.
if os.environ.get("SHOP_IS_PATIENT"):
    ledger._TIMEOUT_S = patience._MIN_TIMEOUT_S = 20.0


def answer(request, path, key):
    """Return the status. Each password is wrong, and each check of one leaves a byte in a file."""
    if path == "login":
        with open("checked", "ab") as file:  # noqa: PTH123
            file.write(b".")
        time.sleep(0.02)
        return 401
    set_customer(request, key)
    return 200


def with_fastapi():
    from fastapi import FastAPI, Header, Request, Response

    from starlette_ezthrottle import FairQueueMiddleware

    app = FastAPI()
    app.add_middleware(FairQueueMiddleware, config=CONFIG)

    @app.post("/{path}")
    def view(request: Request, path: str, x_api_key: str = Header("")):
        return Response(str(os.getpid()), answer(request, path, x_api_key))

    return app


def with_flask():
    from flask import Flask, request

    from flask_ezthrottle import FairQueue

    app = Flask("shop")
    FairQueue(app, config=CONFIG)
    app.post("/<path>")(lambda path: (str(os.getpid()), answer(request, path, request.headers.get("x-api-key"))))
    return app


def with_django(*, is_async):
    from django.conf import settings
    from django.core.asgi import get_asgi_application
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse
    from django.urls import path as route

    def view(request, path):
        return HttpResponse(str(os.getpid()), status=answer(request, path, request.headers.get("x-api-key")))

    urlpatterns.append(route("<path>", view))
    middleware = ["django_ezthrottle.middleware.FairQueueMiddleware"]
    settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], MIDDLEWARE=middleware, EZTHROTTLE={"config": CONFIG})
    return get_asgi_application() if is_async else get_wsgi_application()


urlpatterns = []
app = {
    "FastAPI": with_fastapi,
    "Flask": with_flask,
    "Django": lambda: with_django(is_async=False),
    "async Django": lambda: with_django(is_async=True),
}[os.environ["SHOP"]]()
