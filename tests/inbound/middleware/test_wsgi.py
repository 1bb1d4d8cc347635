"""WSGI: a request has its slot from its turn to the end of its body, and its response says how fast to go."""

from __future__ import annotations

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

from ezthrottle_provider import Customer, Provider, WSGIFairQueue, nested_headers
from ezthrottle_provider.inbound.scope import scope_of
from ezthrottle_provider.inbound.servers.detection import HostServer, find_server
from ezthrottle_provider.instrumentation import Finished
from ezthrottle_provider.scheduling.adaptive_limit import LimitState
from ezthrottle_provider.testing import FakeClock, RecordingHook

pytestmark = pytest.mark.unit

PACE = {"x-ezthrottle-rps", "x-ezthrottle-max-concurrent", "x-ezthrottle-account-queue"}


def environ(path="/", **values):
    return {"REQUEST_METHOD": "GET", "SCRIPT_NAME": "", "PATH_INFO": path, "REMOTE_ADDR": "192.0.2.7", **values}


def hello(environ, start_response):
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [b"hello"]


class Response:
    """What a server sends; ``read`` iterates the body and closes it, as PEP 3333 asks."""

    def __init__(self, app, environ):
        self.status, self.headers = "", {}
        self.body = app(environ, self._start)

    def _start(self, status, headers, exc_info=None):
        self.status, self.headers = status, {name.lower(): value for name, value in headers}

    def read(self):
        try:
            return b"".join(self.body)
        finally:
            self.close()

    def close(self):
        if hasattr(self.body, "close"):
            self.body.close()


class House:
    """An app behind a queue, asked by this thread; ``busy`` holds its slots."""

    def __init__(self, app=hello, **options):
        self.clock = FakeClock(100.0)
        self.seen = RecordingHook()
        self.provider = Provider(clock=self.clock, **{"max_concurrent": 1, "trust_keys": True, **options})
        self.provider.hooks.add(self.seen)
        self.app = WSGIFairQueue(app, provider=self.provider)

    def ask(self, path="/", key=None, **values):
        keys = {} if key is None else {"HTTP_X_API_KEY": key}
        return Response(self.app, environ(path, **keys, **values))

    @property
    def in_flight(self):
        return self.provider.snapshot().pools[0].in_flight


def test_a_response_says_how_fast_to_go_and_gives_its_slot_back_when_it_is_closed():
    house = House()
    response = house.ask()
    assert "200 OK" == response.status
    assert {"content-type", *PACE} == set(response.headers)
    assert 1 == house.in_flight
    assert b"hello" == response.read()
    assert 0 == house.in_flight


@pytest.mark.parametrize("chunks", [[b"one"], [b"one", b"two"], iter([b"one"])])
def test_the_length_of_a_body_stays_known_to_the_server(chunks):
    def app(environ, start_response):
        start_response("200 OK", [])
        return chunks

    body = House(app).ask().body
    assert hasattr(chunks, "__len__") == hasattr(body, "__len__")
    assert not hasattr(chunks, "__len__") or len(chunks) == len(body)


def test_a_broken_app_gives_its_slot_back_and_its_error_goes_on():
    def app(environ, start_response):
        raise LookupError("its own")

    house = House(app)
    with pytest.raises(LookupError, match="its own"):
        house.ask()
    assert 0 == house.in_flight


def test_a_body_that_breaks_or_is_never_read_gives_its_slot_back():
    def app(environ, start_response):
        start_response("200 OK", [])
        yield b"some"
        raise LookupError("its own")

    house = House(app, max_concurrent=4)
    with pytest.raises(LookupError):
        house.ask().read()
    house.ask().close()
    house.ask()  # dropped by its server, unread and unclosed
    gc.collect()
    house.provider.gate.tick()
    assert 0 == house.in_flight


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
            raise LookupError("its own")

    def close(self):
        self.closed += 1


with_and_without_quota = pytest.mark.parametrize("tier", [{}, {"quota": "9/day"}], ids=["no quota", "quota"])


@with_and_without_quota
@pytest.mark.parametrize("fails", [False, True])
def test_the_slot_is_free_when_the_body_ends_although_the_server_does_not_close_it(tier, fails):
    app = LazyBody(fails=fails)
    house = House(app, tiers={"default": tier})
    response = house.ask(key="acme")
    assert 1 == house.in_flight

    with contextlib.suppress(LookupError):
        list(response.body)

    assert 0 == house.in_flight
    response.close()
    assert 1 == app.closed


@with_and_without_quota
@pytest.mark.parametrize("server_closes", [False, True])
def test_a_body_that_is_never_read_is_closed_once(tier, server_closes):
    app = LazyBody()
    house = House(app, tiers={"default": tier})
    response = house.ask(key="acme")

    if server_closes:
        response.close()
    del response.body

    assert (1, 0) == (app.closed, house.in_flight)


def test_what_the_garbage_collector_finds_is_released_by_the_next_request_and_not_in_its_middle():
    house = House(max_wait=0.0)
    forgotten = house.ask()
    forgotten.itself = forgotten
    del forgotten
    before = len(house.seen.events)
    gc.collect()  # on any thread, in any allocation: a hook may wait for a lock that this thread has
    assert before == len(house.seen.events)
    answer = house.ask()
    assert ("200 OK", 1) == (answer.status, house.in_flight)
    answer.close()
    assert 0 == house.in_flight


def test_who_finds_no_slot_waits_in_its_thread_for_the_next_one():
    house = House()
    first, seen = house.ask(), []
    waiting = threading.Thread(target=lambda: seen.append(house.ask().read()))
    waiting.start()
    while not house.provider.gate.scheduler.backlog.count:
        pass
    assert [] == seen
    first.close()
    waiting.join()
    assert [b"hello"] == seen


@pytest.mark.parametrize(
    ("looks", "turn_comes"),
    [([True], False), ([False, True], False), ([True], True), ([False, True], True)],
    ids=["before it waits", "while it waits", "just before its turn", "just after it"],
)
def test_a_request_whose_client_has_left_is_not_served(looks, turn_comes):
    looks = list(looks)
    served = []

    def app(environ, start_response):
        served.append(environ["PATH_INFO"])
        return hello(environ, start_response)

    house = House(app)
    first = house.ask("/first")

    def left():
        if turn_comes:
            first.close()
        return looks.pop(0)

    response = house.ask("/left", **{"waitress.client_disconnected": left})
    assert ("499 Client Closed Request", b"") == (response.status, response.read())
    assert ["/first"] == served
    first.close()
    assert 0 == house.in_flight
    assert b"hello" == house.ask("/next").read()


def test_a_server_with_fewer_threads_than_slots_has_a_queue_of_its_own_whose_clients_leave_too():
    for threads, status in ((1, "499 Client Closed Request"), (32, "200 OK")):
        house = House(max_concurrent=8, threads=threads)
        assert status == house.ask(**{"waitress.client_disconnected": lambda: True}).status


def test_a_refusal_is_a_whole_response_and_the_app_does_not_run():
    house = House(max_wait=0.0)
    kept = house.ask(key="acme")
    refused = house.ask(key="acme")
    assert "429 Too Many Requests" == refused.status
    assert "application/problem+json" == refused.headers["content-type"]
    assert 1 <= int(refused.headers["retry-after"])
    assert set(refused.headers) >= PACE
    body = refused.read()
    assert int(refused.headers["content-length"]) == len(body)
    assert 429 == json.loads(body)["status"]
    kept.close()
    assert 0 == house.in_flight


def test_exempt_paths_and_a_disabled_queue_pass_untouched():
    house = House(max_wait=0.0)
    kept = house.ask()
    assert {"content-type"} == set(house.ask("/health").headers)
    house.provider.update(enabled=False)
    assert {"content-type"} == set(house.ask().headers)
    kept.close()


def test_a_stream_keeps_its_slot_until_its_first_byte_where_its_route_says_so():
    def app(environ, start_response) -> Iterator[bytes]:
        start_response("200 OK", [])
        yield b""
        yield b"first"
        yield b"second"

    house = House(app, routes=[{"path": "/first*", "hold": "first-byte"}, {"path": "/none*", "hold": "none"}])
    for path, held in (("/", [1, 1, 1]), ("/first", [1, 0, 0]), ("/none", [0, 0, 0])):
        response = house.ask(path)
        assert (0 if path == "/" else 1) == house.provider.streams.total()
        assert held == [house.in_flight for _ in response.body], path
        response.close()
        assert (0, 0) == (house.in_flight, house.provider.streams.total())


class File:
    """What a server gets to send by itself."""

    def __init__(self, *chunks):
        self.chunks = chunks

    def __iter__(self):
        return iter(self.chunks)


@pytest.mark.parametrize("kind", [list, iter, lambda chunks: File(*chunks)], ids=["list", "stream", "file"])
def test_while_a_response_is_sent_its_slot_is_for_others(kind):
    def app(environ, start_response):
        start_response("200 OK", [])
        return kind([b"x" * 100_000])

    house = House(app, max_wait=0.0)
    slow = house.ask(**{"wsgi.file_wrapper": File})
    sent = next(iter(slow.body))
    if kind is iter:  # there might be more to come, so it depends on the time
        assert "429 Too Many Requests" == house.ask().status
        house.clock.advance(0.1)
    assert "200 OK" == house.ask().status
    assert 100_000 == len(sent)


class Line:
    """The line of a client with an upload: while the app waits for it, something else happens."""

    def __init__(self, meanwhile):
        self._meanwhile = meanwhile

    def read(self, size=-1):
        self._meanwhile()
        return b"order"


def test_while_an_upload_arrives_its_slot_is_for_others_and_then_its_own_again():
    seen = []

    def app(environ, start_response):
        if environ["REQUEST_METHOD"] == "POST":
            seen.append(environ["wsgi.input"].read(5))
            seen.append(house.in_flight)
        return hello(environ, start_response)

    def ask():
        house.clock.advance(1.0)
        other = house.ask()
        seen.append((other.status, house.in_flight))
        other.close()

    house = House(app, max_wait=0.0)
    upload = house.ask(REQUEST_METHOD="POST", CONTENT_LENGTH="5", **{"wsgi.input": Line(ask)})
    assert [("200 OK", 1), b"order", 1] == seen
    assert b"hello" == upload.read()
    assert 0 == house.in_flight
    assert [0.0, 0.0] == [round(event.held_s, 3) for event in house.seen.of(Finished)]  # the time was the client's


def test_as_many_uploads_as_there_are_slots_lend_theirs():
    inside = []

    def app(environ, start_response):
        inside.append(environ)
        environ["wsgi.input"].read(5)
        return hello(environ, start_response)

    def upload():
        house.clock.advance(1.0)
        house.ask(REQUEST_METHOD="POST", CONTENT_LENGTH="5", **{"wsgi.input": Line(upload)}).read()

    house = House(app, max_concurrent=3, max_wait=0.0)
    upload()
    assert 6 == len(inside)
    assert 0 == house.in_flight


def test_the_connection_of_an_upload_that_keeps_others_out_is_closed():
    arrived, served = [], []

    def app(environ, start_response):
        if environ["REQUEST_METHOD"] == "POST":
            arrived.append(environ["wsgi.input"].read(5))
        return hello(environ, start_response)

    def upload(server):
        with server, server.makefile("rb") as stream:
            values = {"gunicorn.socket": server, "wsgi.input": stream}
            house.ask(key="crowd", REQUEST_METHOD="POST", CONTENT_LENGTH="5", **values).read()

    house = House(app, max_wait=3600)
    pairs = [socket.socketpair() for _ in range(2)]
    threads = [threading.Thread(target=upload, args=(server,), daemon=True) for server, _ in pairs]
    for number, thread in enumerate(threads):
        thread.start()
        while len(house.provider.transfers.blocked) + len(house.provider.transfers.detached) <= number:
            pass
        house.clock.advance(1.0)
    threads.append(threading.Thread(target=lambda: served.append(house.ask(key="other").read())))
    threads[-1].start()
    while not house.provider.snapshot().pools[0].waiting and not served:
        pass
    house.clock.advance(60.0)
    while not served:  # however many ticks come before the upload that was closed has ended
        house.provider.gate.tick()
    assert ([b"hello"], [b""]) == (served, arrived)
    for _, client in pairs:
        with client, contextlib.suppress(OSError):
            client.sendall(b"order")
    for thread in threads:
        thread.join()
    assert [b"", b"order"] == arrived
    assert 0 == house.in_flight


def test_a_file_keeps_the_wrapper_by_which_its_server_knows_it():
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

    house = House(app)
    response = house.ask(**{"wsgi.file_wrapper": Wrapper})
    assert file is response.body
    response.close()
    assert (0, 1) == (house.in_flight, file.closed)
    assert 0 == house.provider.snapshot().pools[0].streams


def test_the_price_of_a_request_may_come_from_its_response():
    def app(environ, start_response):
        start_response("200 OK", [("X-Rows", "7")])
        return [b""]

    house = House(app, cost=lambda served: float(served.headers["x-rows"]))
    house.ask().read()
    assert [7.0] == [event.cost for event in house.seen.events if type(event).__name__ == "Finished"]


def test_resolve_is_asked_in_the_thread():
    async def resolve(key):
        return Customer("acme") if key == "good" else None

    house = House(trust_keys=False, resolve=resolve)
    house.ask(key="good").read()
    assert "id:acme" == house.seen.events[-1].customer


def test_when_the_limiter_itself_fails_requests_pass(monkeypatch):
    house = House()
    monkeypatch.setattr(house.provider.gate, "acquire", lambda *args: 1 / 0)
    assert b"hello" == house.ask().read()
    assert ["LimiterFailed"] == [type(event).__name__ for event in house.seen.events]


def test_a_nested_call_passes_although_every_slot_is_taken():
    house = House(max_wait=0.0)
    request = environ(HTTP_X_API_KEY="acme")
    outer = Response(house.app, request)
    (name, marker) = next(iter(nested_headers(SimpleNamespace(environ=request)).items()))
    nested = house.ask(**{"HTTP_" + name.upper().replace("-", "_"): marker})
    assert "200 OK" == nested.status
    for response in (nested, outer):
        response.close()
    assert 0 == house.in_flight


# What WSGI calls things


def test_a_request_is_described_as_asgi_does():
    scope = scope_of(
        environ("/caf\xc3\xa9", SCRIPT_NAME="/api", HTTP_X_API_KEY="k", HTTP_ACCEPT="*/*", CONTENT_TYPE="text/plain")
    )
    assert "/api/café" == scope["path"]
    assert ("192.0.2.7", 0) == scope["client"]
    assert {(b"x-api-key", b"k"), (b"accept", b"*/*"), (b"content-type", b"text/plain")} == set(scope["headers"])
    assert scope_of(environ(REMOTE_ADDR=""))["client"] is None  # a unix socket


def test_two_keys_that_wsgi_joins_are_no_key():
    house = House()
    for key, customer in (("a", "key:"), ("a,b", "ip:"), ("a, a", "key:")):
        house.ask(key=key).read()
        assert house.seen.events[-1].customer.startswith(customer), key


def test_our_values_in_an_environ_are_text_to_all_who_copy_or_serialise_it():
    seen = []

    def app(environ, start_response):
        seen.append(environ)
        start_response("200 OK", [("Content-Type", "text/plain")])
        return [b"hello"]

    request = environ(HTTP_X_API_KEY="acme", QUERY_STRING="")
    setup_testing_defaults(request)
    Response(House(validator(app)).app, request).read()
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
def test_gunicorns_worker_is_known_however_it_is_named(worker_class, threads, preload):
    found = find_server(frame_of(gunicorn(worker_class, preload=preload)))
    assert threads == found.threads
    assert (1000 if threads is None else None) == found.connections


def test_the_threads_of_waitress_are_known():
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
def test_servers_that_have_a_module_tell_their_threads_in_it(name, module, server, monkeypatch):
    monkeypatch.setitem(sys.modules, name, SimpleNamespace(**module))
    assert server == find_server(frame_of(None))


def limited(house, window):
    """Give the adaptive limit of a house a window; return its scheduler."""
    scheduler = house.provider.gate.scheduler
    adaptive = scheduler.pools["default"].adaptive
    adaptive.state, adaptive.window.size = LimitState.LIMITED, float(window)
    house.provider.update(max_wait=5.0)  # a reload looks anew, too
    return scheduler


def test_all_threads_of_a_server_work_until_fewer_are_known_to_be_better():
    house = House(max_concurrent=None, threads=32)
    scheduler = house.provider.gate.scheduler
    assert (32, 10_000, 0) == (scheduler.pools["default"].limit, scheduler.max_queue_total, scheduler.reserved_places)
    limited(house, 8)
    assert (32 - 8, 4) == (scheduler.max_queue_total, scheduler.reserved_places)


def test_the_threads_of_a_server_that_is_found_late_count_too():
    house = House(max_concurrent=None)
    house.provider.hosting.detect(frame_of(gunicorn("gthread", threads=32)))
    assert 32 == house.provider.gate.scheduler.pools["default"].limit


def test_greenlets_wait_for_nobody_but_a_flood_leaves_connections_free():
    house = House(max_concurrent=None)
    house.provider.hosting.detect(frame_of(gunicorn("gevent", worker_connections=80)))
    scheduler = limited(house, 32)
    assert (80 - 32, 10) == (scheduler.max_queue_total, scheduler.reserved_places)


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
def test_what_makes_a_queue_pointless_is_said_once(kind, options, ids):
    house = House(**{"max_concurrent": 8, **options})
    frame = frame_of(gunicorn(kind))
    house.provider.hosting.detect(frame)
    house.provider.hosting.detect(frame)
    assert ids == [event.id for event in house.seen.events]


def test_a_function_sees_the_same_scope_as_under_asgi():
    seen = {}

    def scope_as_seen(scope):
        headers = sorted(scope["headers"])
        assert headers == sorted(scope["headers"]), "headers can be read twice"
        keys = ("type", "method", "scheme", "path", "root_path", "query_string")
        return {**{key: scope[key] for key in keys}, "headers": headers, "client": scope["client"][0]}

    asked = environ(
        "/caf\u00e9 1".encode().decode("latin-1"),
        SCRIPT_NAME="/api",
        QUERY_STRING="key=a%20b&n=1",
        CONTENT_TYPE="text/plain",
        CONTENT_LENGTH="5",
        HTTP_X_API_KEY="k",
        **{"wsgi.url_scheme": "https"},
    )
    seen["wsgi"] = scope_as_seen(scope_of(asked))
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


def test_requests_that_wait_are_refused_a_second_before_a_stopping_server_cuts_them_off():
    house = House()
    worker = gunicorn("gthread", graceful_timeout=10)
    worker.alive = True
    house.provider.hosting.detect(frame_of(worker))
    draining = []
    for after_s in (60.0, 0.0, 8.0, 1.0):
        house.clock.advance(after_s)
        house.provider.gate.tick()
        draining.append(house.provider.gate.draining)
        worker.alive = False
    assert [False, False, False, True] == draining
