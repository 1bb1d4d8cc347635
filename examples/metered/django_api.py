"""A Django project with REST framework that names its customers itself, and sells words by the hour.

Start it:   gunicorn --chdir examples/metered -k gunicorn_ezthrottle.FairWorker --threads 8 django_api:app
Try it:     curl -i -H 'authorization: Bearer demo-key-of-bob' 'http://127.0.0.1:8000/shout?text=a+b+c+d+e'

RateLimit says how many words are left. bob has ten, so his third request gets a 429.
"""

from pathlib import Path

from accounts import account_of
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.urls import path

from ezthrottle_provider import Customer, set_cost, set_customer

__all__ = ["app", "urlpatterns"]

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1", "localhost"],
    INSTALLED_APPS=["django_ezthrottle"],
    MIDDLEWARE=["django_ezthrottle.middleware.FairQueueMiddleware"],
    ROOT_URLCONF=__name__,
    REST_FRAMEWORK={  # this project has neither templates nor django.contrib.auth
        "DEFAULT_RENDERER_CLASSES": ["rest_framework.renderers.JSONRenderer"],
        "UNAUTHENTICATED_USER": None,
    },
    EZTHROTTLE={"config": Path(__file__).with_name("ezthrottle.toml")},
)

# REST framework reads the settings when it is imported.
from rest_framework.authentication import BaseAuthentication  # noqa: E402
from rest_framework.exceptions import AuthenticationFailed  # noqa: E402
from rest_framework.request import Request  # noqa: E402
from rest_framework.response import Response  # noqa: E402
from rest_framework.views import APIView  # noqa: E402


class AccountAuthentication(BaseAuthentication):
    def authenticate(self, request: Request) -> tuple[Customer, None]:
        account = account_of(request.headers.get("authorization"))
        if account is None:
            raise AuthenticationFailed
        set_customer(request, account)  # raises if a quota is used up
        return account, None

    def authenticate_header(self, request: Request) -> str:
        return "Bearer"


class Shout(APIView):
    authentication_classes = (AccountAuthentication,)

    def get(self, request: Request) -> Response:
        text = request.query_params.get("text", "")
        set_cost(request, {"words": len(text.split())})
        return Response({"text": text.upper()})


urlpatterns = [path("shout", Shout.as_view())]
app = get_wsgi_application()
