"""WSGI: a request has its slot from its turn to the end of its body, and its response has rate-limit headers."""

import contextlib
import copy
import gc
import json
import pickle
import socket
import sys
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from wsgiref.util import setup_testing_defaults
from wsgiref.validate import validator

import pytest
from gunicorn.arbiter import Arbiter
from gunicorn.config import Config
from gunicorn.workers.ggevent import GeventWorker
from gunicorn.workers.gthread import ThreadWorker
from gunicorn.workers.sync import SyncWorker
from waitress.adjustments import Adjustments
from waitress.task import WSGITask

from ezthrottle_provider import Customer, nested_headers
from ezthrottle_provider.inbound.scope import scope_of
from ezthrottle_provider.inbound.servers.detection import HostServer, find_server
from ezthrottle_provider.instrumentation import Finished
from ezthrottle_provider.scheduling.protection.automatic.automatic_limit import LimitState
from ezthrottle_provider.scheduling.protection.rules import protection_of
from tests.inbound.middleware.wsgi_harness import AppHarness, Response, environ, hello

pytestmark = pytest.mark.unit

RATE_HEADERS = {"x-ezthrottle-rps", "x-ezthrottle-max-concurrent", "x-ezthrottle-account-queue"}


def test_response_has_rate_headers_and_releases_its_slot_on_close():
    harness = AppHarness()
    response = harness.request()
    assert "200 OK" == response.status
    assert {"content-type", *RATE_HEADERS} == set(response.headers)
    assert 1 == harness.in_flight
    assert b"hello" == response.read()
    assert 0 == harness.in_flight


@pytest.mark.parametrize("chunks", [[b"one"], [b"one", b"two"], iter([b"one"])])
def test_wrapped_body_keeps_its_length(chunks):
    def app(environ, start_response):
        start_response("200 OK", [])
        return chunks

    body = AppHarness(app).request().body
    assert hasattr(chunks, "__len__") == hasattr(body, "__len__")
    assert not hasattr(chunks, "__len__") or len(chunks) == len(body)


def test_app_exception_propagates_and_releases_the_slot():
    def app(environ, start_response):
        raise LookupError("app error")

    harness = AppHarness(app)
    with pytest.raises(LookupError, match="app error"):
        harness.request()
    assert 0 == harness.in_flight


@pytest.mark.slow
def test_failing_or_unread_body_releases_its_slot():
    def app(environ, start_response):
        start_response("200 OK", [])
        yield b"some"
        raise LookupError("app error")

    harness = AppHarness(app, max_concurrent=4)
    with pytest.raises(LookupError):
        harness.request().read()
    harness.request().close()
    harness.request()  # dropped by its server, unread and unclosed
    gc.collect()
    harness.provider.runtime.gate.ticks.tick()
    assert 0 == harness.in_flight


class LazyBody:
    """An app that starts its response only when it is read, and counts how often it is closed."""

    def __init__(self, *, fails=False):
        self.fails = fails
        self.closed = 0

    def __call__(self, environ, start_response):
        self.start_response = start_response
        return self

    def __iter__(self):
        self.start_response("200 OK", [])
        yield b"some"
        if self.fails:
            raise LookupError("app error")

    def close(self):
        self.closed += 1


with_and_without_quota = pytest.mark.parametrize("tier", [{}, {"quota": "9/day"}], ids=["no quota", "quota"])


@with_and_without_quota
@pytest.mark.parametrize("fails", [False, True])
def test_slot_is_free_when_the_body_ends_although_the_server_does_not_close_it(tier, fails):
    app = LazyBody(fails=fails)
    harness = AppHarness(app, tiers={"default": tier})
    response = harness.request(key="acme")
    assert 1 == harness.in_flight

    with contextlib.suppress(LookupError):
        list(response.body)

    assert 0 == harness.in_flight
    response.close()
    assert 1 == app.closed


@with_and_without_quota
@pytest.mark.parametrize("server_closes", [False, True])
def test_body_that_is_never_read_is_closed_once(tier, server_closes):
    app = LazyBody()
    harness = AppHarness(app, tiers={"default": tier})
    response = harness.request(key="acme")

    if server_closes:
        response.close()
    del response.body

    assert (1, 0) == (app.closed, harness.in_flight)


def test_garbage_collected_body_is_released_by_the_next_request():
    harness = AppHarness(max_wait=0.0)
    forgotten = harness.request()
    forgotten.itself = forgotten
    del forgotten
    before = len(harness.seen.events)
    gc.collect()  # on any thread, in any allocation: a hook may wait for a lock that this thread has
    assert before == len(harness.seen.events)
    response = harness.request()
    assert ("200 OK", 1) == (response.status, harness.in_flight)
    response.close()
    assert 0 == harness.in_flight


def test_request_blocks_its_thread_until_a_slot_is_free():
    harness = AppHarness()
    first = harness.request()
    seen = []
    waiting = threading.Thread(target=lambda: seen.append(harness.request().read()))
    waiting.start()
    while not harness.provider.runtime.gate.scheduler.backlog.count:
        pass
    assert [] == seen
    first.close()
    waiting.join()
    assert [b"hello"] == seen


@pytest.mark.parametrize(
    ("disconnect_checks", "turn_comes"),
    [([True], False), ([False, True], False), ([True], True), ([False, True], True)],
    ids=["before it waits", "while it waits", "just before its turn", "just after it"],
)
def test_disconnected_client_is_not_served(disconnect_checks, turn_comes):
    disconnect_checks = list(disconnect_checks)
    served = []

    def app(environ, start_response):
        served.append(environ["PATH_INFO"])
        return hello(environ, start_response)

    harness = AppHarness(app)
    first = harness.request("/first")

    def left():
        if turn_comes:
            first.close()
        return disconnect_checks.pop(0)

    response = harness.request("/left", **{"waitress.client_disconnected": left})
    assert ("499 Client Closed Request", b"") == (response.status, response.read())
    assert ["/first"] == served
    first.close()
    assert 0 == harness.in_flight
    assert b"hello" == harness.request("/next").read()


def test_disconnect_is_checked_if_requests_queue_in_the_server():
    for threads, status in ((1, "499 Client Closed Request"), (32, "200 OK")):
        harness = AppHarness(max_concurrent=8, threads=threads)
        assert status == harness.request(**{"waitress.client_disconnected": lambda: True}).status


def test_rejection_is_a_complete_problem_response():
    harness = AppHarness(max_wait=0.0)
    kept = harness.request(key="acme")
    rejected = harness.request(key="acme")
    assert "429 Too Many Requests" == rejected.status
    assert "application/problem+json" == rejected.headers["content-type"]
    assert 1 <= int(rejected.headers["retry-after"])
    assert set(rejected.headers) >= RATE_HEADERS
    body = rejected.read()
    assert int(rejected.headers["content-length"]) == len(body)
    assert 429 == json.loads(body)["status"]
    kept.close()
    assert 0 == harness.in_flight


def test_exempt_paths_and_a_disabled_queue_pass_untouched():
    harness = AppHarness(max_wait=0.0)
    kept = harness.request()
    assert {"content-type"} == set(harness.request("/health").headers)
    harness.provider.update(enabled=False)
    assert {"content-type"} == set(harness.request().headers)
    kept.close()


def test_stream_releases_its_slot_as_the_routes_hold_specifies():
    def app(environ, start_response) -> Iterator[bytes]:
        start_response("200 OK", [])
        yield b""
        yield b"first"
        yield b"second"

    harness = AppHarness(app, routes=[{"path": "/first*", "hold": "first-byte"}, {"path": "/none*", "hold": "none"}])
    for path, held in (("/", [1, 1, 1]), ("/first", [1, 0, 0]), ("/none", [0, 0, 0])):
        response = harness.request(path)
        assert (0 if path == "/" else 1) == harness.provider.runtime.streams.total()
        assert held == [harness.in_flight for _ in response.body], path
        response.close()
        assert (0, 0) == (harness.in_flight, harness.provider.runtime.streams.total())


class File:
    """What a server gets to send by itself."""

    def __init__(self, *chunks):
        self.chunks = chunks

    def __iter__(self):
        return iter(self.chunks)


@pytest.mark.parametrize("kind", [list, iter, lambda chunks: File(*chunks)], ids=["list", "stream", "file"])
def test_slow_download_lends_its_slot(kind):
    def app(environ, start_response):
        start_response("200 OK", [])
        return kind([b"x" * 100_000])

    harness = AppHarness(app, max_wait=0.0)
    slow = harness.request(**{"wsgi.file_wrapper": File})
    sent = next(iter(slow.body))
    if kind is iter:  # there might be more to come, so it depends on the time
        assert "429 Too Many Requests" == harness.request().status
        harness.clock.advance(0.1)
    assert "200 OK" == harness.request().status
    assert 100_000 == len(sent)


class SlowInput:
    """An input stream that calls ``meanwhile`` while the app waits for it."""

    def __init__(self, meanwhile):
        self._meanwhile = meanwhile

    def read(self, size=-1):
        self._meanwhile()
        return b"order"


def test_slow_upload_lends_its_slot_and_gets_it_back():
    seen = []

    def app(environ, start_response):
        if environ["REQUEST_METHOD"] == "POST":
            seen.append(environ["wsgi.input"].read(5))
            seen.append(harness.in_flight)
        return hello(environ, start_response)

    def send_request():
        harness.clock.advance(1.0)
        other = harness.request()
        seen.append((other.status, harness.in_flight))
        other.close()

    harness = AppHarness(app, max_wait=0.0)
    upload = harness.request(REQUEST_METHOD="POST", CONTENT_LENGTH="5", **{"wsgi.input": SlowInput(send_request)})
    assert [("200 OK", 1), b"order", 1] == seen
    assert b"hello" == upload.read()
    assert 0 == harness.in_flight
    assert [0.0, 0.0] == [round(event.held_s, 3) for event in harness.seen.of(Finished)]  # the time was the client's


def test_detached_uploads_are_limited_to_the_number_of_slots():
    inside = []

    def app(environ, start_response):
        inside.append(environ)
        environ["wsgi.input"].read(5)
        return hello(environ, start_response)

    def upload():
        harness.clock.advance(1.0)
        harness.request(REQUEST_METHOD="POST", CONTENT_LENGTH="5", **{"wsgi.input": SlowInput(upload)}).read()

    harness = AppHarness(app, max_concurrent=3, max_wait=0.0)
    upload()
    assert 6 == len(inside)
    assert 0 == harness.in_flight


def test_stalled_upload_that_blocks_others_is_disconnected():
    arrived = []
    served = []

    def app(environ, start_response):
        if environ["REQUEST_METHOD"] == "POST":
            arrived.append(environ["wsgi.input"].read(5))
        return hello(environ, start_response)

    def upload(server):
        with server, server.makefile("rb") as stream:
            values = {"gunicorn.socket": server, "wsgi.input": stream}
            harness.request(key="uploader", REQUEST_METHOD="POST", CONTENT_LENGTH="5", **values).read()

    harness = AppHarness(app, max_wait=3600)
    pairs = [socket.socketpair() for _ in range(2)]
    threads = [threading.Thread(target=upload, args=(server,), daemon=True) for server, _ in pairs]
    for number, thread in enumerate(threads):
        thread.start()
        while (
            len(harness.provider.runtime.transfers.blocked) + len(harness.provider.runtime.transfers.detached) <= number
        ):
            pass
        harness.clock.advance(1.0)
    threads.append(threading.Thread(target=lambda: served.append(harness.request(key="other").read())))
    threads[-1].start()
    while not harness.provider.snapshot().pools[0].waiting and not served:
        pass
    harness.clock.advance(60.0)
    while not served:  # however many ticks come before the upload that was closed has ended
        harness.provider.runtime.gate.ticks.tick()
    assert ([b"hello"], [b""]) == (served, arrived)
    for _, client in pairs:
        with client, contextlib.suppress(OSError):
            client.sendall(b"order")
    for thread in threads:
        thread.join()
    assert [b"", b"order"] == arrived
    assert 0 == harness.in_flight


def test_file_wrapper_reaches_the_server_unwrapped():
    class Wrapper:
        def __init__(self):
            self.closed = 0

        def __iter__(self):
            return iter([b"file"])

        def close(self):
            self.closed += 1

    file = Wrapper()

    def app(environ, start_response):
        start_response("200 OK", [])
        return file

    harness = AppHarness(app)
    response = harness.request(**{"wsgi.file_wrapper": Wrapper})
    assert file is response.body
    response.close()
    assert (0, 1) == (harness.in_flight, file.closed)
    assert 0 == harness.provider.snapshot().pools[0].streams


def test_cost_function_can_read_the_response():
    def app(environ, start_response):
        start_response("200 OK", [("X-Rows", "7")])
        return [b""]

    harness = AppHarness(app, cost=lambda served: float(served.headers["x-rows"]))
    harness.request().read()
    assert [7.0] == [event.cost for event in harness.seen.events if type(event).__name__ == "Finished"]


def test_async_resolver_works_under_wsgi():
    async def resolve(key):
        return Customer("acme") if key == "good" else None

    harness = AppHarness(trust_keys=False, resolve=resolve)
    harness.request(key="good").read()
    assert "id:acme" == harness.seen.events[-1].customer


def test_internal_error_fails_open(monkeypatch):
    harness = AppHarness()
    monkeypatch.setattr(harness.provider.runtime.gate, "acquire", lambda *args: 1 / 0)
    assert b"hello" == harness.request().read()
    assert ["LimiterFailed"] == [type(event).__name__ for event in harness.seen.events]


def test_nested_call_passes_although_every_slot_is_taken():
    harness = AppHarness(max_wait=0.0)
    request = environ(HTTP_X_API_KEY="acme")
    outer = Response(harness.app, request)
    (name, marker) = next(iter(nested_headers(SimpleNamespace(environ=request)).items()))
    nested = harness.request(**{"HTTP_" + name.upper().replace("-", "_"): marker})
    assert "200 OK" == nested.status
    for response in (nested, outer):
        response.close()
    assert 0 == harness.in_flight


# From environ to scope


def test_environ_is_converted_to_an_asgi_scope():
    scope = scope_of(
        environ("/caf\xc3\xa9", SCRIPT_NAME="/api", HTTP_X_API_KEY="k", HTTP_ACCEPT="*/*", CONTENT_TYPE="text/plain")
    )
    assert "/api/café" == scope["path"]
    assert ("192.0.2.7", 0) == scope["client"]
    assert {(b"x-api-key", b"k"), (b"accept", b"*/*"), (b"content-type", b"text/plain")} == set(scope["headers"])
    assert scope_of(environ(REMOTE_ADDR=""))["client"] is None  # a unix socket


def test_conflicting_comma_joined_keys_are_ignored():
    harness = AppHarness()
    for key, customer in (("a", "key:"), ("a,b", "ip:"), ("a, a", "key:")):
        harness.request(key=key).read()
        assert harness.seen.events[-1].customer.startswith(customer), key


def test_ticket_in_the_environ_can_be_copied_and_serialised():
    seen = []

    def app(environ, start_response):
        seen.append(environ)
        start_response("200 OK", [("Content-Type", "text/plain")])
        return [b"hello"]

    request = environ(HTTP_X_API_KEY="acme", QUERY_STRING="")
    setup_testing_defaults(request)
    Response(AppHarness(validator(app)).app, request).read()
    ours = {key: value for key, value in seen[0].items() if key.startswith("ezthrottle")}
    assert ["ezthrottle.ticket"] == list(ours)
    assert ours == json.loads(json.dumps(ours)) == pickle.loads(pickle.dumps(ours))
    assert ["x-ezthrottle-nested-call"] == list(nested_headers(copy.deepcopy(ours)))


# The server


def frame_of(self):
    """The frame of a method of the server."""
    return sys._getframe()


def gunicorn(worker_class, *, preload=False, **settings):
    """A worker that serves, or the arbiter that loads the app before it starts one, as gunicorn makes them."""
    settings = {"worker_class": worker_class, "threads": 32, **settings}
    config = Config()
    for name, value in settings.items():
        config.set(name, value)
    server = object.__new__(Arbiter if preload else config.worker_class)
    server.cfg = config
    if preload:
        server.worker_class = config.worker_class
    return server


class OwnThreads(ThreadWorker):
    pass


class OwnGreenlets(GeventWorker):
    pass


THREADS = "gunicorn.workers.gthread.ThreadWorker"
GREENLETS = "gunicorn.workers.ggevent.GeventWorker"


@pytest.mark.parametrize("preload", [False, True])
@pytest.mark.parametrize(
    ("worker_class", "threads"),
    [
        *(("gthread", 32), (ThreadWorker, 32), (THREADS, 32), (OwnThreads, 32)),
        *(("gevent", None), (GeventWorker, None), (GREENLETS, None), (OwnGreenlets, None)),
        *(("sync", 32), ("gunicorn.workers.sync.SyncWorker", 32)),  # becomes gthread
        (SyncWorker, 1),  # does not
    ],
)
def test_gunicorn_worker_is_detected_by_alias_path_or_class(worker_class, threads, preload):
    found = find_server(frame_of(gunicorn(worker_class, preload=preload)))
    assert threads == found.threads
    assert (1000 if threads is None else None) == found.connections


def test_waitress_thread_count_is_detected():
    task = object.__new__(WSGITask)
    task.channel = SimpleNamespace(server=SimpleNamespace(adj=Adjustments(threads=7)))
    assert 7 == find_server(frame_of(task)).threads


@pytest.mark.parametrize(
    ("name", "module", "server"),
    [
        ("uwsgi", {"cores": 3, "opt": {"threads": b"3"}}, HostServer("uWSGI", 3)),
        ("uwsgi", {"cores": 1, "opt": {"harakiri": b"20"}}, HostServer("uWSGI", 1, 20.0)),
        ("mod_wsgi", {"threads_per_process": 15}, HostServer("mod_wsgi", 15)),
        ("mod_wsgi", {}, None),  # the package that installs it, outside Apache
    ],
)
def test_uwsgi_and_mod_wsgi_thread_counts_are_detected(name, module, server, monkeypatch):
    monkeypatch.setitem(sys.modules, name, SimpleNamespace(**module))
    assert server == find_server(frame_of(None))


def limited(harness, window):
    """Set the automatic limit to ``window``, and return the scheduler."""
    scheduler = harness.provider.runtime.gate.scheduler
    rules = protection_of(scheduler.pools["default"])
    rules.proof.is_confirmed = True
    automatic = rules.automatic
    automatic.state = LimitState.LIMITED
    automatic.window.size = float(window)
    harness.provider.update(max_wait=5.0)  # a reload recomputes the queue's size
    return scheduler


def test_all_threads_may_run_until_the_automatic_limit_applies():
    harness = AppHarness(max_concurrent=None, threads=32)
    scheduler = harness.provider.runtime.gate.scheduler
    assert (32, 10_000, 0) == (scheduler.pools["default"].limit, scheduler.max_queue_total, scheduler.reserved_backlog)
    limited(harness, 8)
    assert (32 - 8, 4) == (scheduler.max_queue_total, scheduler.reserved_backlog)


def test_late_server_detection_updates_the_limit():
    harness = AppHarness(max_concurrent=None)
    harness.provider.runtime.hosting.detect(frame_of(gunicorn("gthread", threads=32)))
    assert 32 == harness.provider.runtime.gate.scheduler.pools["default"].limit


def test_gevent_queue_is_capped_by_worker_connections():
    harness = AppHarness(max_concurrent=None)
    harness.provider.runtime.hosting.detect(frame_of(gunicorn("gevent", worker_connections=80)))
    scheduler = limited(harness, 32)
    assert (80 - 32, 10) == (scheduler.max_queue_total, scheduler.reserved_backlog)


@pytest.mark.parametrize(
    ("kind", "options", "ids"),
    [
        ("gthread", {}, []),
        (SyncWorker, {}, []),
        (SyncWorker, {"max_wait": 30.0}, ["W025"]),
        ("gthread", {"max_concurrent": 32, "shed_floods": False}, ["W024"]),
        ("gthread", {"max_concurrent": None}, []),
    ],
)
def test_server_setting_that_defeats_the_queue_warns_once(kind, options, ids):
    harness = AppHarness(**{"max_concurrent": 8, **options})
    frame = frame_of(gunicorn(kind))
    harness.provider.runtime.hosting.detect(frame)
    harness.provider.runtime.hosting.detect(frame)
    assert ids == [event.id for event in harness.seen.events]


def test_wsgi_and_asgi_scopes_have_the_same_values():
    seen = {}

    def scope_as_seen(scope):
        headers = sorted(scope["headers"])
        assert headers == sorted(scope["headers"]), "headers can be read twice"
        keys = ("type", "method", "scheme", "path", "root_path", "query_string")
        return {**{key: scope[key] for key in keys}, "headers": headers, "client": scope["client"][0]}

    request = environ(
        "/caf\u00e9 1".encode().decode("latin-1"),
        SCRIPT_NAME="/api",
        QUERY_STRING="key=a%20b&n=1",
        CONTENT_TYPE="text/plain",
        CONTENT_LENGTH="5",
        HTTP_X_API_KEY="k",
        **{"wsgi.url_scheme": "https"},
    )
    seen["wsgi"] = scope_as_seen(scope_of(request))
    seen["asgi"] = scope_as_seen(
        {
            "type": "http",
            "method": "GET",
            "scheme": "https",
            "path": "/api/caf\u00e9 1",
            "root_path": "/api",
            "query_string": b"key=a%20b&n=1",
            "headers": [(b"content-type", b"text/plain"), (b"content-length", b"5"), (b"x-api-key", b"k")],
            "client": ("192.0.2.7", 50000),
        }
    )
    assert seen["asgi"] == seen["wsgi"]


def test_queue_drains_one_second_before_the_grace_period_ends():
    harness = AppHarness()
    worker = gunicorn("gthread", graceful_timeout=10)
    worker.alive = True
    harness.provider.runtime.hosting.detect(frame_of(worker))
    draining = []
    for after_s in (60.0, 0.0, 8.0, 1.0):
        harness.clock.advance(after_s)
        harness.provider.runtime.gate.ticks.tick()
        draining.append(harness.provider.runtime.gate.draining)
        worker.alive = False
    assert [False, False, False, True] == draining


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("options", [{"threads": 1}, {"threads": 8, "max_concurrent": 2}], ids=["sync", "fixed"])
def test_headers_announce_the_capacity_of_all_workers(options, workers):
    harness = AppHarness(**options)
    harness.provider.runtime.hosting.count_processes = lambda: workers
    harness.provider.runtime.gate.ticks.tick()
    response = harness.request(key="acme")
    response.read()
    announced = {name.lower(): value for name, value in dict(response.headers).items()}["x-ezthrottle-max-concurrent"]
    assert workers * options.get("max_concurrent", 1) == int(announced)
