"""For Django REST framework: a throttle class that allows every request that the queue has admitted."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.core.exceptions import ImproperlyConfigured
from rest_framework.throttling import BaseThrottle

from .checks import is_middleware_installed
from .middleware import ADMISSION

if TYPE_CHECKING:
    from rest_framework.request import Request
    from rest_framework.views import APIView

__all__ = ["FairQueueThrottle"]


class FairQueueThrottle(BaseThrottle):
    """Allows every request that reaches a view: the queue has admitted it.

    ::

        REST_FRAMEWORK = {"DEFAULT_THROTTLE_CLASSES": ["django_ezthrottle.throttling.FairQueueThrottle"]}

    It replaces ``AnonRateThrottle`` and ``UserRateThrottle``. It counts and rejects nothing, so no request is limited
    twice.

    The middleware rejects a request before its view runs: neither ``throttled()`` nor your exception handler is called,
    and the body is problem+json unless ``on_refusal`` is set. ``throttle_scope`` and ``DEFAULT_THROTTLE_RATES`` have no
    effect: set ``tiers`` and ``routes`` in ``EZTHROTTLE``, or use ``@policy``.

    Raises ``ImproperlyConfigured`` if the middleware is missing, since then no request would be limited.
    """

    def allow_request(self, request: Request, view: APIView) -> bool:
        # The middleware sets ADMISSION, but not for an exempt view, nor if a test calls the view directly.
        if ADMISSION not in request.META and not is_middleware_installed():
            raise ImproperlyConfigured(
                "FairQueueThrottle relies on the middleware, which is missing: "
                'add "django_ezthrottle.middleware.FairQueueMiddleware" to MIDDLEWARE.'
            )
        return True
