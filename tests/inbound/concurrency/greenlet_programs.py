"""Serves a Flask or Django app with gevent, and prints what its clients see. gevent needs a process of its own.

The handlers' work moves the provider's clock, and so takes no time. Arguments: the framework, a program, its options.
"""

from gevent import monkey

monkey.patch_all()

import json  # noqa: E402
import socket  # noqa: E402
import sys  # noqa: E402
import time  # noqa: E402

import gevent  # noqa: E402
from gevent.event import Event  # noqa: E402
from gevent.pywsgi import WSGIServer  # noqa: E402

CONNECTIONS = 16
urlpatterns = []


class Site:
    """``/block`` computes for a quarter of a second, and ``/yield`` waits for ``release``."""

    def __init__(self, framework, **options):
        self.worked_s = 0.0
        self.blocked = 0
        self.yielding = 0
        self.release = Event()
        self.options = {"trust_keys": True, "max_wait": 60, "clock": self.clock, **options}
        self.provider = None
        self.server = WSGIServer(("127.0.0.1", 0), framework(self), log=None)
        self.server.start()

    def clock(self):
        return time.monotonic() + self.worked_s

    def handle(self, name):
        if name == "block":
            self.blocked += 1
            self.worked_s += 0.25
        elif name == "yield":
            self.yielding += 1
            self.release.wait()
        return "ok"

    def get(self, path, key):
        with socket.create_connection(self.server.address) as client:
            client.sendall(f"GET {path} HTTP/1.0\r\nx-api-key: {key}\r\n\r\n".encode())
            with client.makefile("rb") as response:
                assert b"200" == response.read().split()[1]


def flask(site):
    from flask import Flask

    from ezthrottle_provider import Provider
    from flask_ezthrottle import FairQueue

    app = Flask(__name__)
    site.provider = Provider(**site.options)
    FairQueue(app, provider=site.provider)
    app.add_url_rule("/<name>", "any", site.handle)
    return app


def django(site):
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse
    from django.urls import path

    middleware = ["django_ezthrottle.middleware.FairQueueMiddleware"]
    settings.configure(
        SECRET_KEY="s" * 50, ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, MIDDLEWARE=middleware, EZTHROTTLE=site.options
    )
    urlpatterns.append(path("<name>", lambda request, name: HttpResponse(site.handle(name))))
    return get_wsgi_application()


def overtakers(site):
    """Return how many of a script's requests run during the median request of another customer."""

    def script():
        while True:
            site.get("/block", "heavy")

    site.get("/item", "quiet")
    scripts = [gevent.spawn(script) for _ in range(CONNECTIONS)]
    counts = []
    for _ in range(15):
        before = site.blocked
        site.get("/item", "quiet")
        counts.append(site.blocked - before)
    assert not any(one.dead for one in scripts)
    return sorted(counts)[len(counts) // 2]


def yielding(site):
    """Return how many requests that yield run at once, after others have made the loop take turns."""
    for key in ("quiet", "heavy") * 4:
        site.get("/block", key)
    assert site.provider.runtime.gate.loops.batches is not None

    clients = [gevent.spawn(site.get, "/yield", "heavy") for _ in range(4 * CONNECTIONS)]
    while site.yielding < len(clients):
        assert not any(one.dead for one in clients)
        gevent.sleep(0.01)
    site.release.set()
    gevent.joinall(clients, raise_error=True)
    return site.yielding


if __name__ == "__main__":
    framework, program, options = sys.argv[1:]
    print(globals()[program](Site(globals()[framework], **json.loads(options))))
