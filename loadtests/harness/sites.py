"""The API as people write it in Flask, Django and Starlette, for servers that import it by name.

Each function makes an app, and puts in front of it what a ``Deployment`` says in the environment: fair queues as the
framework has them, one queue for all, or nothing.
"""

import asyncio
import gc
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from typing import Any, Final

from ezthrottle_provider import ASGIFairQueue

from .apps import FIGURES, Accounts, SharedFifo
from .deployments import Order, read_order

__all__ = ["django_asgi", "django_wsgi", "flask", "starlette"]

_KEY: Final = "x-api-key"

App = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]


def flask() -> App:
    """Return the API in Flask."""
    from flask import Flask, Response, jsonify, request  # who starts a server needs one framework, not all

    from flask_ezthrottle import FairQueue

    order = read_order()
    app = Flask(__name__)
    accounts = Accounts()
    query = _worker_pool(order)

    @app.get("/work")
    def work() -> str:
        with accounts.serving(request.headers[_KEY]):
            query(int(request.query_string))
        return "done\n"

    @app.get(FIGURES)
    def figures() -> Response:
        return jsonify(accounts.figures())

    if order.limiter == "fair":
        FairQueue(app, **order.options)
    return _sharing_one_queue(app, order.slots) if order.limiter == "fifo" else app


def django_wsgi() -> App:
    """Return the API in Django, with views that are functions."""
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpRequest, HttpResponse, JsonResponse

    order = read_order()
    accounts = Accounts()
    query = _worker_pool(order)

    def work(request: HttpRequest) -> HttpResponse:
        with accounts.serving(request.headers[_KEY]):
            query(int(request.META["QUERY_STRING"]))
        return HttpResponse("done\n")

    _configure_django(order, work, lambda request: JsonResponse(accounts.figures()))
    app: App = get_wsgi_application()
    return _sharing_one_queue(app, order.slots) if order.limiter == "fifo" else app


def django_asgi() -> Any:
    """Return the API in Django, with views that are coroutines, and the queue around it: as the manual says.

    This load is more than Django can serve on one core: as a middleware the queue would stand behind what is scarce.
    And Django's ASGI handler leaves each request to the garbage collector (its ticket 36700), which has little to do
    while they are young. What waited inside is not: then full collections stop the process for 50 ms, again and again.
    """
    from django.core.asgi import get_asgi_application
    from django.http import HttpRequest, HttpResponse, JsonResponse

    accounts = Accounts()

    async def work(request: HttpRequest) -> HttpResponse:
        with accounts.serving(request.headers[_KEY]):
            await asyncio.sleep(int(request.META["QUERY_STRING"]) / 1e6)
        return HttpResponse("done\n")

    async def figures(request: HttpRequest) -> HttpResponse:
        return JsonResponse(accounts.figures())

    order = read_order()
    _configure_django(order, work, figures)
    app = get_asgi_application()
    if order.limiter == "fair":
        from django_ezthrottle.conf import provider

        app = ASGIFairQueue(app, provider=provider())
        gc.freeze()
        return app
    return SharedFifo(app, slots=order.slots) if order.limiter == "fifo" else app


def starlette() -> Any:
    """Return the API in Starlette."""
    from starlette.applications import Starlette
    from starlette.requests import Request
    from starlette.responses import JSONResponse, PlainTextResponse, Response
    from starlette.routing import Route

    from starlette_ezthrottle import FairQueueMiddleware

    order = read_order()
    accounts = Accounts()
    workers = asyncio.Semaphore(order.workers) if order.workers else nullcontext()

    async def work(request: Request) -> Response:
        with accounts.serving(request.headers[_KEY]):
            async with workers:
                await asyncio.sleep(int(request.url.query) / 1e6)
        return PlainTextResponse("done\n")

    async def figures(request: Request) -> Response:
        return JSONResponse(accounts.figures())

    app = Starlette(routes=[Route("/work", work), Route(FIGURES, figures)])
    if order.limiter == "fair":
        app.add_middleware(FairQueueMiddleware, **order.options)
    return SharedFifo(app, slots=order.slots) if order.limiter == "fifo" else app


def _configure_django(order: Order, work: Any, figures: Any) -> None:
    from django.conf import settings
    from django.urls import path

    ours = ["django_ezthrottle.middleware.FairQueueMiddleware"] if order.limiter == "fair" else []
    settings.configure(
        ALLOWED_HOSTS=["*"],
        EZTHROTTLE=order.options,
        MIDDLEWARE=[*ours, "django.middleware.common.CommonMiddleware"],  # it gives responses their Content-Length
        ROOT_URLCONF=(path("work", work), path(FIGURES.removeprefix("/"), figures)),
        SECRET_KEY="for load tests",
    )


def _worker_pool(order: Order) -> Callable[[int], None]:
    """Return a function that works for some microseconds, when one of the order's workers is free."""
    if not order.workers:
        return lambda service_us: time.sleep(service_us / 1e6)
    pool = ThreadPoolExecutor(order.workers)
    return lambda service_us: pool.submit(time.sleep, service_us / 1e6).result()


def _sharing_one_queue(app: App, slots: int) -> App:
    """What ``SharedFifo`` is, where requests are threads or greenlets."""
    semaphore = threading.Semaphore(slots)

    def serve(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        if environ["PATH_INFO"] == FIGURES:
            return app(environ, start_response)
        with semaphore:
            return app(environ, start_response)

    return serve
