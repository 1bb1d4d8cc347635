"""Fair queues for Django.

::

    INSTALLED_APPS = [..., "django_ezthrottle"]
    MIDDLEWARE = [..., "django_ezthrottle.middleware.FairQueueMiddleware", ...]
    EZTHROTTLE = {"identify": "header:x-api-key", "max_concurrent": 8}

    from django_ezthrottle.decorators import exempt, policy    # @exempt, @policy(cost=10)

``conf`` reads the setting and creates the ``provider``. ``middleware`` queues requests, with the settings from
``decorators``. ``checks`` is for ``manage.py check``; ``throttling`` is for Django REST framework.
``hooks`` wraps Django's handler, and ``internals`` has the private attributes of Django that the middleware uses.
"""

from __future__ import annotations

__all__: list[str] = []
