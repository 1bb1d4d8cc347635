"""Apps that do what a worker may not expect. PATCHES has the arguments of gevent's ``patch_all``, as JSON."""

import json
import os
import threading
import time
from pathlib import Path

if "PATCHES" in os.environ:
    from gevent import monkey

    monkey.patch_all(**json.loads(os.environ["PATCHES"]))


def send_mail():
    while not Path("release").exists():
        time.sleep(0.01)
    Path("sent").write_text("mail")


def ticks():
    while True:
        yield b"tick\n"
        time.sleep(0.05)


def shop():
    """It has the middleware, unless the file "rolled back" exists."""
    from ezthrottle_provider import WSGIFairQueue

    def app(environ, start_response):
        if environ["PATH_INFO"] == "/mail":
            threading.Thread(target=send_mail).start()
        time.sleep(0.02)
        start_response("200 OK", [])
        return ticks() if environ["PATH_INFO"] == "/stream" else [b"ok"]

    options = json.loads(os.environ["OPTIONS"])
    return app if Path("rolled back").exists() else WSGIFairQueue(app, state_dir=".", **options)


def starlette():
    from starlette.applications import Starlette

    return Starlette()


def function():
    app = starlette()
    return lambda scope, receive, send: app(scope, receive, send)
