"""An API in Django REST framework, with Django's defaults and the SQLite file of the option ``file``.

``GET /orders`` serializes a page of rows, which needs the CPU. ``POST /orders`` writes a row in a transaction.
"""

from __future__ import annotations

import json
import logging
import os
from typing import Any, Final

import django
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, models, transaction
from django.http import JsonResponse
from django.urls import path

from .apps import FIGURES, OPTIONS, Accounts
from .deployments import VARIABLE

__all__ = ["wsgi"]

_PAGE: Final = 100  # rows: some milliseconds of CPU

urlpatterns: list[Any] = []


def wsgi() -> Any:
    """Return the app, with the middleware unless the limiter is ``none``."""
    logging.getLogger("ezthrottle_provider").setLevel(logging.ERROR)  # the hints are right, and not what is measured
    limiter, slots, options = json.loads(os.environ[VARIABLE])
    ours = [] if limiter == "none" else ["django_ezthrottle.middleware.FairQueueMiddleware"]
    settings.configure(
        ALLOWED_HOSTS=["*"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": options.pop("file")}},
        EZTHROTTLE={**OPTIONS, "max_concurrent": slots, **options},
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "rest_framework"],
        # Last, so that refusals pass all the others, as they do where the user is the customer.
        MIDDLEWARE=[
            "django.middleware.security.SecurityMiddleware",
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.middleware.common.CommonMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
            *ours,
        ],
        ROOT_URLCONF=__name__,
        SECRET_KEY="for load tests",
    )
    django.setup()
    accounts = Accounts()
    urlpatterns.append(path("orders", _orders()))
    urlpatterns.append(path(FIGURES.removeprefix("/"), lambda request: JsonResponse(accounts.figures())))
    return get_wsgi_application()


def _orders() -> Any:
    """Create the table, and return the view."""
    from rest_framework import generics, serializers  # they read the settings

    class Order(models.Model):
        item = models.CharField(max_length=40, default="widget")
        quantity = models.IntegerField(default=1)
        price = models.DecimalField(max_digits=8, decimal_places=2, default=10)
        created = models.DateTimeField(auto_now_add=True)

        class Meta:
            app_label = "shop"

    class OrderSerializer(serializers.ModelSerializer):
        class Meta:
            model = Order
            fields = "__all__"

    class Orders(generics.ListCreateAPIView):
        queryset = Order.objects.order_by("id")[:_PAGE]
        serializer_class = OrderSerializer

        @transaction.atomic
        def perform_create(self, serializer: Any) -> None:
            serializer.save()

        def post(self, request: Any) -> Any:
            response = self.create(request)
            response.status_code = 200  # the load generator knows no other success
            return response

    with connection.schema_editor() as editor:
        editor.create_model(Order)
    Order.objects.bulk_create(Order() for _ in range(_PAGE))
    connection.close()
    return Orders.as_view()
