"""Flask: a request waits before any of the app's own functions, and its slot comes back however it ends."""

import contextlib
import gc
import io
import json
import operator
import random
import threading

import pytest
from flask import Flask, Response, abort, g, got_request_exception, jsonify, request, send_file, stream_with_context
from werkzeug.exceptions import HTTPException, ServiceUnavailable, TooManyRequests
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.middleware.proxy_fix import ProxyFix

from ezthrottle_provider import WSGIFairQueue, nested_headers
from ezthrottle_provider.testing import FakeClock, RecordingHook
from flask_ezthrottle import FairQueue

pytestmark = pytest.mark.unit

RATE_HEADERS = {"x-ezthrottle-rps", "x-ezthrottle-max-concurrent", "x-ezthrottle-account-queue"}


class AppHarness:
    """An app behind a queue, called in this thread through Flask's test client."""

    def __init__(self, **options):
        self.clock = FakeClock(100.0)
        self.app = Flask("api")
        self.app.add_url_rule("/", view_func=lambda: "hello", endpoint="hello")
        self.queue = FairQueue(self.app, **{"clock": self.clock, "max_concurrent": 1, "trust_keys": True, **options})
        self.seen = RecordingHook()
        self.provider.hooks.add(self.seen)

    @property
    def provider(self):
        return self.queue.provider_of(self.app)

    @property
    def in_flight(self):
        return self.provider.snapshot().pools[0].in_flight

    def request(self, path="/", key=None, **options):
        headers = {} if key is None else {"x-api-key": key}
        return self.app.test_client().get(path, headers=headers, **options)

    def occupy_slot(self):
        """Take the only slot, until what is returned is closed."""
        return self.request(key="busy")


def rate_headers_of(response):
    return {name.lower() for name, _ in response.headers} & RATE_HEADERS


def test_response_has_rate_headers_and_releases_its_slot_on_close():
    harness = AppHarness()
    response = harness.request()
    assert RATE_HEADERS == rate_headers_of(response)
    assert 1 == harness.in_flight
    assert b"hello" == response.data
    response.close()
    assert 0 == harness.in_flight


def test_request_queues_before_all_before_request_functions():
    order = []
    app = Flask("early")
    app.before_request(lambda: order.append("earlier"))
    queue = FairQueue(app, max_concurrent=1)
    queue.provider_of(app).hooks.add(lambda event: order.append(type(event).__name__))
    app.before_request(lambda: order.append("later"))
    app.test_client().get("/").close()
    assert ["Granted", "earlier", "later", "Finished"] == order


def test_request_blocks_its_thread_until_a_slot_is_free():
    harness = AppHarness()
    seen = []
    first = harness.request()
    waiting = threading.Thread(target=lambda: seen.append(harness.request().data))
    waiting.start()
    while not harness.provider.runtime.gate.scheduler.backlog.count:
        pass
    assert [] == seen
    first.close()
    waiting.join()
    assert [b"hello"] == seen


# Errors and cleanup


def test_stream_keeps_its_slot_until_its_end():
    harness = AppHarness()

    @harness.app.get("/stream")
    def stream():
        def lines():
            yield request.path
            yield "second"

        return Response(stream_with_context(lines()))

    response = harness.request("/stream")
    chunks = response.iter_encoded()
    assert b"/stream" == next(chunks)
    assert 1 == harness.in_flight
    assert [b"second"] == list(chunks)
    response.close()
    assert 0 == harness.in_flight


@pytest.mark.parametrize("wrapped", [False, True])
def test_file_releases_its_slot_when_it_is_closed(wrapped):
    class Wrapper:  # of a server that sends files by itself
        def __init__(self, file, size=8192):
            self.file = file
            self.close = file.close

        def __iter__(self):
            return iter([self.file.read()])

    harness = AppHarness()
    harness.app.add_url_rule("/file", view_func=lambda: send_file(io.BytesIO(b"file"), "text/plain"), endpoint="file")
    response = harness.request("/file", environ_base={"wsgi.file_wrapper": Wrapper} if wrapped else {})
    assert 1 == harness.in_flight
    assert b"file" == response.data
    response.close()
    assert 0 == harness.in_flight


def fail(*arguments):
    raise LookupError("app error")


@pytest.mark.parametrize("register", ["before_request", "after_request", "teardown_request", "teardown_appcontext"])
@pytest.mark.parametrize("testing", [False, True])
def test_error_in_a_request_hook_releases_the_slot(register, testing):
    harness = AppHarness()
    harness.app.testing = testing
    getattr(harness.app, register)(fail)
    with contextlib.suppress(LookupError):
        harness.request().close()
    assert 0 == harness.in_flight


@pytest.mark.parametrize("raised", [LookupError, SystemExit, KeyboardInterrupt])
def test_error_in_a_view_releases_the_slot(raised):
    harness = AppHarness()

    @harness.app.get("/broken")
    def broken():
        raise raised

    try:
        response = harness.request("/broken")
    except SystemExit, KeyboardInterrupt:  # raised in a worker that is being stopped
        pass
    else:
        assert 500 == response.status_code
        response.close()
    assert 0 == harness.in_flight


@pytest.mark.slow
def test_failing_or_unread_body_releases_its_slot():
    harness = AppHarness(max_concurrent=4)
    harness.app.add_url_rule("/half", view_func=lambda: Response(x for x in ("some", fail)), endpoint="half")
    with pytest.raises(TypeError):
        _ = harness.request("/half").data
    harness.request("/half")
    gc.collect()
    assert 0 == harness.in_flight


@pytest.mark.parametrize(("method", "path", "status"), [("GET", "/nowhere", 404), ("POST", "/", 405)])
def test_path_without_a_view_queues_like_any_other(method, path, status):
    harness = AppHarness(max_wait=0.0)
    kept = harness.occupy_slot()
    assert 429 == harness.app.test_client().open(path, method=method).status_code
    kept.close()
    assert status == harness.app.test_client().open(path, method=method).status_code


def test_test_request_context_does_not_queue():
    harness = AppHarness(max_wait=0.0)
    kept = harness.occupy_slot()
    with harness.app.test_request_context("/"):
        assert harness.app.preprocess_request() is None
        assert {} == nested_headers(request)
    kept.close()


# Rejections


def test_rejection_is_the_same_bytes_as_without_flask():
    def call(app, environ_of):
        random.seed(7)
        started = []
        body = b"".join(app(environ_of, lambda *arguments: started.extend(arguments[:2])))
        return started, body

    harness = AppHarness(max_wait=0.0)
    bare = WSGIFairQueue(
        lambda environ, start: [], max_wait=0.0, max_concurrent=1, trust_keys=True, clock=harness.clock
    )
    environ = {"HTTP_X_API_KEY": "acme", "REMOTE_ADDR": "192.0.2.7"}
    responses = []
    for app in (harness.app, bare):
        with harness.app.test_request_context("/", environ_base=environ) as context:
            kept = app(dict(context.request.environ), lambda *arguments: None)
            responses.append(call(app, dict(context.request.environ)))
            kept.close()
    assert "429 Too Many Requests" == responses[0][0][0]
    assert responses[0] == responses[1]


def test_error_handler_renders_the_rejection_and_keeps_retry_after():
    harness = AppHarness(max_wait=0.0)
    caught = []

    @harness.app.errorhandler(429)
    def busy(error):
        caught.append(error)
        return "<h1>Busy</h1>", 429

    kept = harness.occupy_slot()
    response = harness.request()
    (error,) = caught
    assert isinstance(error, TooManyRequests)
    assert ("max_wait", error.retry_after) == (error.refusal.reason, json.loads(error.response.data)["retry_after"])
    assert b"<h1>Busy</h1>" == response.data
    assert ("text/html; charset=utf-8", str(error.retry_after)) == (
        response.content_type,
        response.headers["retry-after"],
    )
    assert RATE_HEADERS == rate_headers_of(response)
    kept.close()


def test_generic_http_error_handler_can_render_a_rejection():
    harness = AppHarness(max_wait=0.0)

    @harness.app.errorhandler(HTTPException)
    def as_json(error):  # as Flask's documentation shows it
        response = error.get_response()
        response.data = json.dumps({"code": error.code, "name": error.name, "description": error.description})
        response.content_type = "application/json"
        return response

    kept = harness.occupy_slot()
    response = harness.request()
    assert (429, "Too Many Requests") == (response.json["code"], response.json["name"])
    assert json.loads(response.data)["description"]
    assert str(len(response.data)) == response.headers["content-length"]
    kept.close()


def test_error_handler_with_another_status_gets_no_retry_after():
    harness = AppHarness(max_wait=0.0)
    harness.app.register_error_handler(429, lambda error: ("", 302, {"location": "/wait"}))
    kept = harness.occupy_slot()
    response = harness.request()
    assert 302 == response.status_code
    assert "retry-after" not in response.headers
    kept.close()


def test_rejection_runs_after_request_functions_and_signals_no_error():
    harness = AppHarness(max_wait=0.0)
    errors = []

    @harness.app.after_request
    def allow(response):
        response.headers["access-control-allow-origin"] = "*"
        return response

    def record(sender, exception, **others):
        errors.append(exception)

    kept = harness.occupy_slot()
    with got_request_exception.connected_to(record, harness.app):
        response = harness.request()
    assert (429, "*", []) == (response.status_code, response.headers["access-control-allow-origin"], errors)
    kept.close()


@pytest.mark.parametrize(("status", "environ"), [(429, {}), (499, {"waitress.client_disconnected": lambda: True})])
def test_rejection_survives_a_failing_after_request_function(status, environ):
    harness = AppHarness(max_wait=0.0 if status == 429 else 10.0)
    errors = []

    @harness.app.before_request
    def begin():
        g.begun = 1

    @harness.app.after_request
    def end(response):
        response.headers["x-begun"] = g.begun
        return response

    def record(sender, exception, **others):
        errors.append(exception)

    kept = harness.occupy_slot()
    assert "1" == kept.headers["x-begun"]
    with got_request_exception.connected_to(record, harness.app):
        response = harness.request(environ_base=environ)
    assert (status, []) == (response.status_code, errors)
    kept.close()


def test_failing_after_request_function_gives_500_for_an_admitted_request():
    harness = AppHarness()
    harness.app.after_request(fail)
    assert 500 == harness.request().status_code


def test_draining_queue_rejects_with_503():
    harness = AppHarness()
    caught = []

    @harness.app.errorhandler(503)
    def away(error):
        caught.append(error)
        return error

    kept = harness.occupy_slot()
    harness.provider.runtime.gate.drain()
    assert 503 == harness.request().status_code
    assert isinstance(caught[0], ServiceUnavailable)
    assert "draining" == caught[0].refusal.reason
    kept.close()


# Other middleware and nested calls


def test_nested_call_bypasses_the_queue():
    harness = AppHarness(max_wait=0.0)

    @harness.app.get("/outer")
    def outer():
        assert {} != nested_headers(request)
        without = harness.app.test_client().get("/")
        with_marker = harness.app.test_client().get("/", headers=nested_headers(request))
        return jsonify([without.status_code, with_marker.status_code])

    assert [429, 200] == harness.request("/outer", key="acme").json


def test_proxy_fix_sets_the_address_inside_or_outside_the_queue():
    for inside in (True, False):
        app = Flask("proxied")
        seen = RecordingHook()
        if inside:
            app.wsgi_app = ProxyFix(app.wsgi_app)
        FairQueue(app).provider_of(app).hooks.add(seen)
        if not inside:
            app.wsgi_app = ProxyFix(app.wsgi_app)
        app.test_client().get("/", headers={"x-forwarded-for": "198.51.100.9"}).close()
        assert "ip:198.51.100.9" == seen.events[-1].customer


def test_request_admitted_by_an_outer_queue_is_not_queued_again():
    harness = AppHarness()
    outer = WSGIFairQueue(harness.app.wsgi_app, max_concurrent=1)
    harness.app.wsgi_app = outer
    harness.request().close()
    assert [] == harness.seen.events


def test_app_mounted_inside_another_enters_the_outer_ones_queue_once():
    outer = Flask("outer")
    inner = AppHarness()
    outer.wsgi_app = DispatcherMiddleware(outer.wsgi_app, {"/inner": inner.app})
    seen = RecordingHook()
    FairQueue(outer, max_concurrent=1).provider_of(outer).hooks.add(seen)
    assert b"hello" == outer.test_client().get("/inner/").data
    assert (["Granted", "Finished"], []) == ([type(event).__name__ for event in seen.events], inner.seen.events)


def test_each_followed_redirect_queues_again():
    harness = AppHarness()
    harness.app.add_url_rule("/old", view_func=lambda: ("", 302, {"location": "/"}), endpoint="old")
    assert b"hello" == harness.request("/old", follow_redirects=True).data
    assert 2 == sum(type(event).__name__ == "Granted" for event in harness.seen.events)


@pytest.mark.parametrize("part", ["gate.acquire", "current.policies"])
def test_internal_error_fails_open(monkeypatch, part):
    harness = AppHarness()
    owner, _, name = f"provider.runtime.{part}".rpartition(".")
    monkeypatch.setattr(operator.attrgetter(owner)(harness), name, lambda *arguments: 1 / 0)
    assert b"hello" == harness.request().data
    assert ["LimiterFailed"] == [type(event).__name__ for event in harness.seen.events]


def test_abort_429_in_a_view_is_not_treated_as_a_rejection():
    harness = AppHarness()
    harness.app.add_url_rule("/own", view_func=lambda: abort(429), endpoint="own")
    response = harness.request("/own")
    assert (429, None) == (response.status_code, response.headers.get("retry-after"))
    assert RATE_HEADERS == rate_headers_of(response)
