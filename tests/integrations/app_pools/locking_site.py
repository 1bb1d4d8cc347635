"""Sites without a pool. Each customer has a database of its own, which a test can lock. OPTIONS has the settings.

``/items`` appends a line to the file ``started`` if its customer's database is locked.
"""

import json
import os
import sqlite3
from contextlib import closing
from pathlib import Path

OPTIONS = {"state_dir": str(Path.cwd()), **json.loads(os.environ["OPTIONS"])}
CUSTOMERS = ("quiet", "locked")
QUERY = "SELECT count(*) FROM sqlite_master"

urlpatterns = []


def note_if_locked(customer):
    try:
        with closing(sqlite3.connect(f"{customer}.db", timeout=0)) as connection:
            connection.execute(QUERY)
    except sqlite3.OperationalError:
        with Path("started").open("a") as lines:
            lines.write("request\n")


def count_waiting(provider):
    return str(sum(pool.waiting for pool in provider.snapshot().pools))


def django():
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application
    from django.db import connections
    from django.http import HttpResponse
    from django.urls import path

    engine = {"ENGINE": "django.db.backends.sqlite3", "OPTIONS": {"timeout": 60}}
    databases = {name: {**engine, "NAME": f"{name}.db"} for name in ("default", *CUSTOMERS)}
    middleware = ["django.middleware.common.CommonMiddleware", "django_ezthrottle.middleware.FairQueueMiddleware"]
    settings.configure(
        ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, DATABASES=databases, MIDDLEWARE=middleware, EZTHROTTLE=OPTIONS
    )
    from django_ezthrottle.conf import provider

    def items(request):
        customer = request.headers["x-api-key"]
        note_if_locked(customer)
        with connections[customer].cursor() as cursor:
            cursor.execute(QUERY)
        return HttpResponse()

    def wrappers(request):
        connection = connections["quiet"]
        with connection.execute_wrapper(lambda execute, *arguments: execute(*arguments)):
            connection.cursor().execute(QUERY)
        return HttpResponse(" ".join(one.__module__ for one in connection.execute_wrappers))

    urlpatterns.extend((path("items", items), path("wrappers", wrappers)))
    urlpatterns.append(path("waiting", lambda request: HttpResponse(count_waiting(provider()))))
    return get_wsgi_application()


def flask():
    from flask import Flask, request
    from sqlalchemy import NullPool, create_engine, text

    from flask_ezthrottle import FairQueue

    app = Flask(__name__)
    provider = FairQueue(app, **OPTIONS).provider_of(app)
    options = {"poolclass": NullPool, "connect_args": {"timeout": 60}}
    engines = {name: create_engine(f"sqlite:///{name}.db", **options) for name in CUSTOMERS}

    @app.get("/items")
    def items():
        customer = request.headers["x-api-key"]
        note_if_locked(customer)
        with engines[customer].connect() as connection:
            connection.execute(text(QUERY))
        return ""

    app.add_url_rule("/waiting", "waiting", lambda: count_waiting(provider))
    return app
