"""The internals of servers that the queue reads exist, and a version without them counts as unknown."""

import asyncio
import importlib
import os
import sys
from contextlib import closing
from types import SimpleNamespace
from wsgiref.simple_server import demo_app
from wsgiref.util import setup_testing_defaults

import pytest
from gunicorn.config import Config
from gunicorn.workers.gthread import ThreadWorker
from waitress.adjustments import Adjustments
from waitress.task import ThreadedTaskDispatcher, WSGITask

from ezthrottle_provider import Provider, WSGIFairQueue
from ezthrottle_provider.inbound.servers import worker_count
from ezthrottle_provider.inbound.servers.connections import asgi_disconnect_check, wsgi_seconds_since_arrival
from ezthrottle_provider.inbound.servers.worker_count import granian_settings

pytestmark = pytest.mark.unit


def provider_in(self) -> Provider:
    """Return a provider that has looked for its server from within a method of ``self``."""
    provider = Provider()
    provider.runtime.hosting.detect()
    return provider


def waitress_task(**server_attributes) -> WSGITask:
    task = object.__new__(WSGITask)
    task.channel = SimpleNamespace(server=SimpleNamespace(adj=Adjustments(), **server_attributes))
    return task


def bare_gunicorn_worker() -> ThreadWorker:
    worker = object.__new__(ThreadWorker)
    worker.cfg = Config()
    return worker


def test_gunicorn_exposes_its_queue_its_request_count_and_its_shutdown():
    worker = ThreadWorker(age=1, ppid=os.getpid(), sockets=[], app=None, timeout=30, cfg=Config(), log=None)
    assert worker.alive
    assert worker.tpool is None

    with closing(worker.tmp), worker.get_thread_pool() as worker.tpool:
        server = provider_in(worker).runtime.hosting.server
        assert 0 == server.queue_length()

    worker.nr += 1
    server.uncount_request()
    assert 0 == worker.nr

    worker.alive = False
    assert server.is_stopping()


def test_waitress_exposes_its_queue_and_its_shutdown():
    dispatcher = ThreadedTaskDispatcher()
    server = provider_in(waitress_task(task_dispatcher=dispatcher)).runtime.hosting.server

    dispatcher.add_task(object())
    assert 1 == server.queue_length()

    assert not server.is_stopping()
    dispatcher.stop_count += 1
    assert server.is_stopping()


@pytest.mark.parametrize("make_server", [bare_gunicorn_worker, waitress_task])
def test_server_without_its_internals_has_an_unknown_wait_and_never_drains(make_server):
    provider = provider_in(make_server())
    assert provider.runtime.hosting.has_thread_pool
    assert provider.runtime.server_queue.measure(0.0, {}) is None
    assert not provider.runtime.hosting.must_drain(0.0)


def test_server_without_its_settings_is_unknown():
    assert provider_in(object.__new__(ThreadWorker)).runtime.hosting.server is None


def test_arrival_time_is_unknown_without_the_socket_of_waitress():
    assert wsgi_seconds_since_arrival({"waitress.client_disconnected": lambda: False}) is None


@pytest.mark.slow  # `make test` does not install Granian
def test_granian_settings_are_empty_without_its_parser(monkeypatch):
    importlib.import_module("granian.server")
    monkeypatch.setattr(sys, "orig_argv", ["python", "--multiprocessing-fork"])
    monkeypatch.setattr(sys, "argv", ["granian", "site:app", "--workers", "5"])
    assert 5 == granian_settings()["workers"]

    monkeypatch.setitem(sys.modules, "granian.cli", None)
    assert {} == granian_settings()


def test_disconnect_is_seen_in_an_asyncio_queue_without_consuming_it():
    messages = asyncio.Queue()
    is_disconnected = asgi_disconnect_check(messages.get)

    messages.put_nowait({"type": "http.request"})
    assert not is_disconnected()
    messages.put_nowait({"type": "http.disconnect"})
    assert is_disconnected()
    assert 2 == messages.qsize()


def test_client_counts_as_connected_without_the_private_items_of_a_queue():
    messages = asyncio.Queue()
    del messages._queue
    assert not asgi_disconnect_check(messages.get)()


@pytest.mark.parametrize(
    ("harakiri", "timeout_s"),
    [
        (b"60  ; seconds", 60),
        (b"60s # \xff", 60),
        (b"1.5", 1),
        ([b"30", b"60"], 60),
        (b"", None),
        (b"$(TIMEOUT)", None),
        (None, None),
    ],
)
def test_the_timeout_of_uwsgi_is_read_as_uwsgi_reads_it(monkeypatch, harakiri, timeout_s):
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(cores=4, opt={"harakiri": harakiri}))
    monkeypatch.setattr(sys, "argv", [])
    server = provider_in(None).runtime.hosting.server
    assert (4, timeout_s) == (server.threads, server.timeout_s)


class Unreadable:
    def __getattr__(self, name):
        raise RuntimeError(name)


@pytest.mark.parametrize("name", ["uwsgi", "mod_wsgi", "greenlet"])
@pytest.mark.parametrize(
    "module",
    [Unreadable(), SimpleNamespace(process_group="site"), SimpleNamespace(cores=-1, opt={})],
    ids=["unreadable", "incomplete", "implausible"],
)
def test_an_odd_module_of_a_server_fails_no_request(monkeypatch, caplog, name, module):
    environ = {"REMOTE_ADDR": "127.0.0.1", "uwsgi.version": b"2"}
    setup_testing_defaults(environ)
    statuses = []

    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, name, module)
        patch.setattr(worker_count, "_count_by_pid", {})
        app = WSGIFairQueue(demo_app)
        app(environ, lambda status, *_: statuses.append(status)).close()
        assert 1 == app.provider.runtime.hosting.processes
    assert ["200 OK"] == statuses
    assert "ERROR" not in caplog.text


@pytest.mark.parametrize(("threads", "grace_s"), [("4", 30), (0, 30), (4, None), (4, "soon")])
def test_server_with_odd_settings_is_unknown(threads, grace_s):
    worker = bare_gunicorn_worker()
    worker.cfg = SimpleNamespace(threads=threads, graceful_timeout=grace_s)
    assert provider_in(worker).runtime.hosting.server is None


def test_server_whose_internals_raise_has_an_unknown_wait_and_never_drains():
    provider = provider_in(waitress_task(task_dispatcher=Unreadable()))
    assert provider.runtime.server_queue.measure(0.0, {}) is None
    assert not provider.runtime.hosting.must_drain(0.0)
