"""Calls a WSGI app behind a queue directly, as a server would."""

from ezthrottle_provider import Provider, WSGIFairQueue
from ezthrottle_provider.testing import FakeClock, RecordingHook


def environ(path="/", **values):
    return {"REQUEST_METHOD": "GET", "SCRIPT_NAME": "", "PATH_INFO": path, "REMOTE_ADDR": "192.0.2.7", **values}


def hello(environ, start_response):
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [b"hello"]


class Response:
    """What a server sends; ``read`` iterates the body and closes it, as PEP 3333 asks."""

    def __init__(self, app, environ):
        self.status = ""
        self.headers = {}
        self.body = app(environ, self._start)

    def _start(self, status, headers, exc_info=None):
        self.status = status
        self.headers = {name.lower(): value for name, value in headers}

    def read(self):
        try:
            return b"".join(self.body)
        finally:
            self.close()

    def close(self):
        if hasattr(self.body, "close"):
            self.body.close()


class AppHarness:
    """An app behind a queue, called in this thread. A response keeps its slot until it is read or closed."""

    def __init__(self, app=hello, **options):
        self.clock = FakeClock(100.0)
        self.seen = RecordingHook()
        self.provider = Provider(clock=self.clock, **{"max_concurrent": 1, "trust_keys": True, **options})
        self.provider.hooks.add(self.seen)
        self.app = WSGIFairQueue(app, provider=self.provider)

    def request(self, path="/", key=None, **values):
        keys = {} if key is None else {"HTTP_X_API_KEY": key}
        return Response(self.app, environ(path, **keys, **values))

    @property
    def in_flight(self):
        return self.provider.snapshot().pools[0].in_flight
