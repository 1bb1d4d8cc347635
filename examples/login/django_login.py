"""A login in Django: five tries a minute for an address, and ten an hour for the e-mail address that is tried.

Start it:   gunicorn --chdir examples/login -k gunicorn_ezthrottle.FairWorker --threads 8 django_login:app
Try it:     curl -i -d email=ada@example.com -d password=guess http://127.0.0.1:8000/login

The sixth try gets a 429. So does the eleventh for ada within an hour, whichever address sends it.
"""

from pathlib import Path

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST
from users import has_password

from ezthrottle_provider import take_quota

__all__ = ["app", "urlpatterns"]

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1", "localhost"],
    INSTALLED_APPS=["django_ezthrottle"],
    MIDDLEWARE=["django_ezthrottle.middleware.FairQueueMiddleware"],
    ROOT_URLCONF=__name__,
    EZTHROTTLE={"config": Path(__file__).with_name("ezthrottle.toml")},
)


@require_POST
def login(request: HttpRequest) -> JsonResponse:
    email = request.POST.get("email", "").strip().lower()
    take_quota(request, {"logins": 1}, key=email, quota="10/hour")  # raises if it is used up
    if not has_password(email, request.POST.get("password", "")):
        return JsonResponse({"detail": "Unauthorized"}, status=401)
    return JsonResponse({"user": email})


urlpatterns = [path("login", login)]
app = get_wsgi_application()
