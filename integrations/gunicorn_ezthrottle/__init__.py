"""Fair queues for gunicorn.

::

    gunicorn app:app --workers 8 -k gunicorn_ezthrottle.FairWorker

gunicorn's own workers take requests in the order of their arrival. These workers get them from a *dispatcher*: one more
process, which accepts all connections and keeps them in their customers' queues. It takes its config from the app's
middleware, and never loads the app.

``worker``            the worker class: serves what the dispatcher hands over, with gunicorn's code
``link``, ``turn``    connect the app's middleware to the dispatcher, and to its current request
``launcher``          starts the dispatcher, and lets each worker find it
``handed_socket``     a connection whose first bytes the dispatcher has read
``messages``, ``channel``  what the processes tell each other, and how
``dispatcher/``       that process
"""

from __future__ import annotations

from .worker import FairWorker

__all__ = ["FairWorker"]
