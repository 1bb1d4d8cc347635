"""Flask: a request waits before any of the app's own functions, and its slot comes back however it ends."""

from __future__ import annotations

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

PACE = {"x-ezthrottle-rps", "x-ezthrottle-max-concurrent", "x-ezthrottle-account-queue"}


class House:
    """An app behind a queue, asked by this thread through Flask's test client."""

    def __init__(self, **options):
        self.clock = FakeClock(100.0)
        self.app = Flask("house")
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

    def ask(self, path="/", key=None, **options):
        headers = {} if key is None else {"x-api-key": key}
        return self.app.test_client().get(path, headers=headers, **options)

    def full(self):
        """Take the only slot, until what is returned is closed."""
        return self.ask(key="busy")


def told(response):
    return {name.lower() for name, _ in response.headers} & PACE


def test_a_response_says_how_fast_to_go_and_gives_its_slot_back_when_it_is_closed():
    house = House()
    response = house.ask()
    assert PACE == told(response)
    assert 1 == house.in_flight
    assert b"hello" == response.data
    response.close()
    assert 0 == house.in_flight


def test_a_request_waits_before_the_functions_that_run_before_it_whenever_they_were_registered():
    order, app = [], Flask("early")
    app.before_request(lambda: order.append("earlier"))
    queue = FairQueue(app, max_concurrent=1)
    queue.provider_of(app).hooks.add(lambda event: order.append(type(event).__name__))
    app.before_request(lambda: order.append("later"))
    app.test_client().get("/").close()
    assert ["Granted", "earlier", "later", "Finished"] == order


def test_who_finds_no_slot_waits_in_its_thread_for_the_next_one():
    house, seen = House(), []
    first = house.ask()
    waiting = threading.Thread(target=lambda: seen.append(house.ask().data))
    waiting.start()
    while not house.provider.gate.scheduler.backlog.count:
        pass
    assert [] == seen
    first.close()
    waiting.join()
    assert [b"hello"] == seen


# However it ends


def test_a_stream_keeps_its_slot_until_its_end():
    house = House()

    @house.app.get("/stream")
    def stream():
        def lines():
            yield request.path
            yield "second"

        return Response(stream_with_context(lines()))

    response = house.ask("/stream")
    chunks = response.iter_encoded()
    assert b"/stream" == next(chunks)
    assert 1 == house.in_flight
    assert [b"second"] == list(chunks)
    response.close()
    assert 0 == house.in_flight


@pytest.mark.parametrize("wrapped", [False, True])
def test_a_file_gives_its_slot_back_when_it_is_closed(wrapped):
    class Wrapper:  # of a server that sends files by itself
        def __init__(self, file, size=8192):
            self.file, self.close = file, file.close

        def __iter__(self):
            return iter([self.file.read()])

    house = House()
    house.app.add_url_rule("/file", view_func=lambda: send_file(io.BytesIO(b"file"), "text/plain"), endpoint="file")
    response = house.ask("/file", environ_base={"wsgi.file_wrapper": Wrapper} if wrapped else {})
    assert 1 == house.in_flight
    assert b"file" == response.data
    response.close()
    assert 0 == house.in_flight


def fail(*arguments):
    raise LookupError("its own")


@pytest.mark.parametrize("register", ["before_request", "after_request", "teardown_request", "teardown_appcontext"])
@pytest.mark.parametrize("testing", [False, True])
def test_an_error_around_a_view_costs_no_slot(register, testing):
    house = House()
    house.app.testing = testing
    getattr(house.app, register)(fail)
    with contextlib.suppress(LookupError):
        house.ask().close()
    assert 0 == house.in_flight


@pytest.mark.parametrize("raised", [LookupError, SystemExit, KeyboardInterrupt])
def test_an_error_in_a_view_costs_no_slot(raised):
    house = House()

    @house.app.get("/broken")
    def broken():
        raise raised

    try:
        response = house.ask("/broken")
    except (SystemExit, KeyboardInterrupt):  # of a worker that is told to end
        pass
    else:
        assert 500 == response.status_code
        response.close()
    assert 0 == house.in_flight


def test_a_body_that_breaks_or_is_dropped_unread_costs_no_slot():
    house = House(max_concurrent=4)
    house.app.add_url_rule("/half", view_func=lambda: Response(x for x in ("some", fail)), endpoint="half")
    with pytest.raises(TypeError):
        _ = house.ask("/half").data
    house.ask("/half")
    gc.collect()
    assert 0 == house.in_flight


@pytest.mark.parametrize(("method", "path", "status"), [("GET", "/nowhere", 404), ("POST", "/", 405)])
def test_a_path_without_a_view_queues_like_any_other(method, path, status):
    house = House(max_wait=0.0)
    kept = house.full()
    assert 429 == house.app.test_client().open(path, method=method).status_code
    kept.close()
    assert status == house.app.test_client().open(path, method=method).status_code


def test_a_request_that_nobody_serves_does_not_queue():
    house = House(max_wait=0.0)
    kept = house.full()
    with house.app.test_request_context("/"):
        assert house.app.preprocess_request() is None
        assert {} == nested_headers(request)
    kept.close()


# Refusals


def test_a_refusal_is_the_same_bytes_as_without_flask():
    def refused(app, environ_of):
        random.seed(7)
        heard = []
        body = b"".join(app(environ_of, lambda *told: heard.extend(told[:2])))
        return heard, body

    house = House(max_wait=0.0)
    bare = WSGIFairQueue(lambda environ, start: [], max_wait=0.0, max_concurrent=1, trust_keys=True, clock=house.clock)
    environ = {"HTTP_X_API_KEY": "acme", "REMOTE_ADDR": "192.0.2.7"}
    answers = []
    for app in (house.app, bare):
        with house.app.test_request_context("/", environ_base=environ) as context:
            kept = app(dict(context.request.environ), lambda *told: None)
            answers.append(refused(app, dict(context.request.environ)))
            kept.close()
    assert "429 Too Many Requests" == answers[0][0][0]
    assert answers[0] == answers[1]


def test_an_error_handler_gets_the_refusal_and_its_page_still_says_when_to_come_back():
    house = House(max_wait=0.0)
    caught = []

    @house.app.errorhandler(429)
    def busy(error):
        caught.append(error)
        return "<h1>Busy</h1>", 429

    kept = house.full()
    response = house.ask()
    (error,) = caught
    assert isinstance(error, TooManyRequests)
    assert ("max_wait", error.retry_after) == (error.refusal.reason, json.loads(error.response.data)["retry_after"])
    assert b"<h1>Busy</h1>" == response.data
    assert ("text/html; charset=utf-8", str(error.retry_after)) == (
        response.content_type,
        response.headers["retry-after"],
    )
    assert PACE == told(response)
    kept.close()


def test_a_handler_of_all_http_errors_can_describe_a_refusal():
    house = House(max_wait=0.0)

    @house.app.errorhandler(HTTPException)
    def as_json(error):  # as Flask's documentation shows it
        response = error.get_response()
        response.data = json.dumps({"code": error.code, "name": error.name, "description": error.description})
        response.content_type = "application/json"
        return response

    kept = house.full()
    response = house.ask()
    assert (429, "Too Many Requests") == (response.json["code"], response.json["name"])
    assert json.loads(response.data)["description"]
    assert str(len(response.data)) == response.headers["content-length"]
    kept.close()


def test_a_handler_that_answers_otherwise_is_left_alone():
    house = House(max_wait=0.0)
    house.app.register_error_handler(429, lambda error: ("", 302, {"location": "/wait"}))
    kept = house.full()
    response = house.ask()
    assert 302 == response.status_code
    assert "retry-after" not in response.headers
    kept.close()


def test_functions_that_run_after_a_request_see_a_refusal_and_flask_reports_no_error():
    house = House(max_wait=0.0)
    errors = []

    @house.app.after_request
    def allow(response):
        response.headers["access-control-allow-origin"] = "*"
        return response

    def record(sender, exception, **others):
        errors.append(exception)

    kept = house.full()
    with got_request_exception.connected_to(record, house.app):
        response = house.ask()
    assert (429, "*", []) == (response.status_code, response.headers["access-control-allow-origin"], errors)
    kept.close()


@pytest.mark.parametrize(("status", "environ"), [(429, {}), (499, {"waitress.client_disconnected": lambda: True})])
def test_a_refusal_stays_one_when_a_function_needs_what_another_sets_before_the_request(status, environ):
    house, errors = House(max_wait=0.0 if status == 429 else 10.0), []

    @house.app.before_request
    def begin():
        g.begun = 1

    @house.app.after_request
    def end(response):
        response.headers["x-begun"] = g.begun
        return response

    def record(sender, exception, **others):
        errors.append(exception)

    kept = house.full()
    assert "1" == kept.headers["x-begun"]
    with got_request_exception.connected_to(record, house.app):
        response = house.ask(environ_base=environ)
    assert (status, []) == (response.status_code, errors)
    kept.close()


def test_an_error_of_a_function_that_runs_after_a_request_is_the_apps_own():
    house = House()
    house.app.after_request(fail)
    assert 500 == house.ask().status_code


def test_a_service_that_can_take_nobody_answers_503():
    house = House()
    caught = []

    @house.app.errorhandler(503)
    def away(error):
        caught.append(error)
        return error

    kept = house.full()
    house.provider.gate.drain()
    assert 503 == house.ask().status_code
    assert isinstance(caught[0], ServiceUnavailable)
    assert "draining" == caught[0].refusal.reason
    kept.close()


# Around it


def test_a_call_that_a_view_makes_to_its_own_app_passes():
    house = House(max_wait=0.0)

    @house.app.get("/outer")
    def outer():
        assert {} != nested_headers(request)
        without = house.app.test_client().get("/")
        with_marker = house.app.test_client().get("/", headers=nested_headers(request))
        return jsonify([without.status_code, with_marker.status_code])

    assert [429, 200] == house.ask("/outer", key="acme").json


def test_the_address_is_what_a_proxy_fix_says_on_whichever_side_of_the_queue_it_stands():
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


def test_a_queue_around_the_app_decides_alone():
    house = House()
    outer = WSGIFairQueue(house.app.wsgi_app, max_concurrent=1)
    house.app.wsgi_app = outer
    house.ask().close()
    assert [] == house.seen.events


def test_an_app_mounted_inside_another_enters_the_outer_ones_queue_once():
    outer, inner = Flask("outer"), House()
    outer.wsgi_app = DispatcherMiddleware(outer.wsgi_app, {"/inner": inner.app})
    seen = RecordingHook()
    FairQueue(outer).provider_of(outer).hooks.add(seen)
    assert b"hello" == outer.test_client().get("/inner/").data
    assert (["Granted", "Finished"], []) == ([type(event).__name__ for event in seen.events], inner.seen.events)


def test_each_redirect_that_a_client_follows_queues_anew():
    house = House()
    house.app.add_url_rule("/old", view_func=lambda: ("", 302, {"location": "/"}), endpoint="old")
    assert b"hello" == house.ask("/old", follow_redirects=True).data
    assert 2 == sum(type(event).__name__ == "Granted" for event in house.seen.events)


@pytest.mark.parametrize("part", ["gate.acquire", "policies"])
def test_when_the_limiter_itself_fails_requests_pass(monkeypatch, part):
    house = House()
    owner, _, name = f"provider.{part}".rpartition(".")
    monkeypatch.setattr(operator.attrgetter(owner)(house), name, lambda *arguments: 1 / 0)
    assert b"hello" == house.ask().data
    assert ["LimiterFailed"] == [type(event).__name__ for event in house.seen.events]


def test_an_answer_that_a_view_gives_by_abort_is_no_refusal():
    house = House()
    house.app.add_url_rule("/own", view_func=lambda: abort(429), endpoint="own")
    response = house.ask("/own")
    assert (429, None) == (response.status_code, response.headers.get("retry-after"))
    assert PACE == told(response)
