"""What the load tests share.

``runner`` is the command line of each, and ``reports`` turns its figures into a verdict.

``servers`` starts uvicorn in a process of its own, with the app and the limiters of ``apps``; ``deployments`` starts
what people deploy with, by its own command line, and ``sites`` is the same app in Flask, Django and Starlette.
``clients`` sends the load of ``sources`` to them, from one thread and without a framework, so that the generator is
never what is measured. ``legs`` runs one of them for a while and says what became of it.
``fleets`` runs several servers under one load, ``stores`` says what the Redis was asked that they share
through, and ``asking`` is the limiter that asks it on the path of each request. ``calls`` and ``wsgi_calls`` need no
socket: they time ASGI and WSGI apps in one process. ``limited_api`` is somebody else's API with a limit of its own, and
``bottlenecks`` are apps with one of their own, ``rest_api`` is one in Django REST framework, and ``peers`` holds other
job queues, each at its best.
"""

from __future__ import annotations

__all__: list[str] = []
