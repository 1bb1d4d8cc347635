"""A Django project in one file, with a fair queue for every customer, configured by the file beside it.

Start it:   gunicorn --chdir examples/django_app -k gunicorn_ezthrottle.FairWorker --threads 8 app:app
Try it:     curl -i -H 'x-api-key: e66bf550d9593ce6ae363b3b6148b8ab' http://127.0.0.1:8000/report
            curl -i -H 'x-api-key: 76e1bc8fc714fb1f54cf19ca65492e26' http://127.0.0.1:8000/export
Manage it:  python examples/django_app/app.py check --deploy --tag ezthrottle

X-EZTHROTTLE-RPS is the customer's present rate.
"""

import sys
import time
from pathlib import Path

from django.conf import settings
from django.core.management import execute_from_command_line
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import path

from django_ezthrottle.decorators import policy

__all__ = ["app", "urlpatterns"]

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1", "localhost"],
    INSTALLED_APPS=["django_ezthrottle"],
    MIDDLEWARE=[
        "django.middleware.security.SecurityMiddleware",
        "django_ezthrottle.middleware.FairQueueMiddleware",
        "django.middleware.common.CommonMiddleware",
    ],
    ROOT_URLCONF=__name__,
    EZTHROTTLE={"config": Path(__file__).with_name("ezthrottle.toml")},
)


def report(request: HttpRequest) -> HttpResponse:
    time.sleep(0.02)  # what a database would take
    return JsonResponse({"rows": 42})


@policy(cost=10)
def export(request: HttpRequest) -> HttpResponse:
    """Takes as long as a report, but causes more work elsewhere, so it costs more."""
    time.sleep(0.02)
    return JsonResponse({"rows": 10_000})


def health(request: HttpRequest) -> HttpResponse:
    return HttpResponse("ok")


urlpatterns = [path("report", report), path("export", export), path("health", health)]
app = get_wsgi_application()

if __name__ == "__main__":
    execute_from_command_line(sys.argv)
