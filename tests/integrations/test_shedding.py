"""A flood that waits inside the server is shed through Flask and Django, and their settings apply."""

import time
from collections import Counter

import flask
import pytest

from testsupport.frameworks.django_project import FAIR_QUEUE, serving  # first: it configures Django

# isort: split
from django.contrib.auth.models import User
from django.http import HttpResponse
from flask import Flask, request

from ezthrottle_provider import Provider, nested_headers, set_customer
from ezthrottle_provider.testing import FakeClock
from flask_ezthrottle import FairQueue

pytestmark = pytest.mark.slow

BEHIND_PROXY = {"threads": 1, "trusted_proxies": ["127.0.0.1"]}
WORK_S = 0.05


def waited(seconds=30.0):
    return {"x-request-start": f"t={time.time() - seconds:.3f}"}


def send_flood(send):
    """Call ``send(customer, headers)`` as a worker would in a flood; count the (customer, status) pairs."""
    send("quiet", waited(0.0))
    customers = ["flood" if number % 20 else "quiet" for number in range(300)]
    return Counter((customer, send(customer, waited()).status_code) for customer in customers)


class FlaskSite:
    def __init__(self, **options):
        clock = FakeClock()
        self.provider = Provider(clock=clock, trust_keys=True, **BEHIND_PROXY, **options)
        self.app = Flask(__name__)
        FairQueue(self.app, provider=self.provider)

        @self.app.get("/<name>")
        def view(name):
            clock.advance(WORK_S)
            return nested_headers(request)

    def send(self, customer, headers, path="/work", **options):
        return self.app.test_client().get(path, headers={"x-api-key": customer, **headers}, buffered=True, **options)


def test_only_the_flooder_gets_a_429_with_retry_after():
    site = FlaskSite()
    assert {("quiet", 200), ("flood", 200), ("flood", 429)} == set(send_flood(site.send))
    response = site.send("flood", waited())
    assert ("fair_share", "1") == (response.json["limit"], response.headers["retry-after"])


def test_shed_request_uses_the_apps_error_handler():
    site = FlaskSite()
    site.app.register_error_handler(429, lambda error: (f"Sorry: {error.refusal.reason}", 429))
    send_flood(site.send)
    response = site.send("flood", waited())
    assert ("Sorry: fair_share", "1") == (response.text, response.headers["retry-after"])


@pytest.mark.parametrize("options", [{"shed_floods": False}, {"enforce": False}, {"enforce": ["/other"]}], ids=str)
def test_nothing_is_shed_if_shedding_is_off_or_not_enforced(options):
    assert {("quiet", 200), ("flood", 200)} == set(send_flood(FlaskSite(**options).send))


def test_dry_run_reports_what_it_would_shed(caplog):
    send_flood(FlaskSite(enforce=False).send)
    assert "would have rejected (enforce = false) 1 request" in caplog.text


def test_exempt_paths_nested_calls_and_the_off_switch_are_respected(tmp_path):
    site = FlaskSite(state_dir=str(tmp_path))
    nested = site.send("flood", {}).json
    send_flood(site.send)

    assert 200 == site.app.test_client().get("/health", headers=waited(), buffered=True).status_code
    assert 200 == site.send("flood", {**waited(), **nested}).status_code
    assert 429 == site.send("flood", waited()).status_code
    site.provider.off()
    assert 200 == site.send("flood", waited()).status_code


def test_request_whose_client_left_the_servers_queue_is_not_run():
    site = FlaskSite(max_concurrent=1)
    site.provider.update(threads=8)
    site.send("quiet", waited(0.0))
    has_left = {"waitress.client_disconnected": lambda: True}
    assert 499 == site.send("quiet", waited(), environ_overrides=has_left).status_code


def test_django_loads_no_user_for_a_request_that_is_shed(monkeypatch):
    loaded = []

    def get_user(request):
        loaded.append(1)
        return User(pk=["quiet", "flood"].index(request.COOKIES["sessionid"]) + 1)

    def view(request):
        site.clock.advance(WORK_S)
        return HttpResponse()

    def send(customer, headers):
        site.client.cookies["sessionid"] = customer
        return site.client.get("/", headers=headers)

    monkeypatch.setattr("django.contrib.auth.get_user", get_user)
    middleware = [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        FAIR_QUEUE,
    ]
    with serving(view, middleware=middleware, identify="user", trust_keys=False, **BEHIND_PROXY) as site:
        send_flood(send)
        loaded.clear()
        assert (429, []) == (send("flood", waited()).status_code, loaded)
        assert (200, [1]) == (send("quiet", waited()).status_code, loaded)


@pytest.mark.parametrize(("quiet_address", "is_shed"), [("192.0.2.2", True), ("192.0.2.1", False)])
def test_an_address_is_shed_only_if_the_app_names_one_customer_there(quiet_address, is_shed):
    site = FlaskSite()
    site.app.before_request(lambda: set_customer(request, request.headers["x-auth-token"]) and None)
    addresses = {"flood": "192.0.2.1", "quiet": quiet_address, "other": "192.0.2.3"}

    def send(customer, headers):
        if customer == "quiet":
            site.app.test_client().get("/work", headers={"x-api-key": "a", "x-auth-token": "other", **headers}).close()
        headers = {"x-auth-token": customer, "x-forwarded-for": addresses[customer], **headers}
        return site.app.test_client().get("/work", headers=headers, buffered=True)

    statuses = send_flood(send)
    assert (is_shed, False) == (("flood", 429) in statuses, ("quiet", 429) in statuses)


def api_keys(get_response):
    def middleware(request):
        request.user = User(pk=["quiet", "flood"].index(request.headers.get("x-token") or request.GET["token"]) + 1)
        return get_response(request)

    return middleware


@pytest.mark.parametrize("is_in_query", [False, True])
def test_nobody_is_shed_for_the_cookie_of_a_load_balancer(is_in_query):
    def view(request):
        site.clock.advance(WORK_S)
        return HttpResponse()

    def send(customer, headers):
        if is_in_query:
            return site.client.get("/", {"token": customer}, headers=headers)
        return site.client.get("/", headers={"x-token": customer, **headers})

    middleware = [f"{__name__}.api_keys", FAIR_QUEUE]
    with serving(view, middleware=middleware, identify="user", trust_keys=False, **BEHIND_PROXY) as site:
        site.client.cookies["SERVERID"] = "web1"
        assert {("quiet", 200), ("flood", 200), ("flood", 429)} == set(send_flood(send))


class Stack:
    """Middleware of the app that counts its calls, and adds CORS headers, a cookie and the id of the request."""

    calls = 0

    def __init__(self, get_response=None):
        self.get_response = get_response
        Stack.calls = 0

    def __call__(self, request):
        return self.decorate(self.get_response(request), request.headers)

    def decorate(self, response, headers):
        Stack.calls += 1
        response.headers["access-control-allow-origin"] = headers.get("origin", "none")
        response.headers["x-request-id"] = headers.get("x-request-id", "none")
        response.set_cookie("visit", "1")
        return response


@pytest.fixture(params=["flask", "django"])
def flooded(request):
    """Yield ``send(customer, headers, path)`` and the clock of an app with a ``Stack`` and a 429 of its own."""
    if request.param == "flask":
        site = FlaskSite()
        stack = Stack()
        site.app.after_request(lambda response: stack.decorate(response, flask.request.headers))
        site.app.register_error_handler(429, lambda error: ("Sorry", 429))
        send_flood(site.send)
        yield site.send, site.provider.runtime.gate.clock
        return

    def view(request, *_):
        site.clock.advance(WORK_S)
        return HttpResponse()

    def send(customer, headers):
        site.client.cookies.clear()
        return site.client.get("/", headers={"x-api-key": customer, **headers})

    def sorry(request, refusal):
        return HttpResponse("Sorry", status=429)

    middleware = [f"{__name__}.Stack", FAIR_QUEUE]
    with serving(view, middleware=middleware, trust_keys=True, on_refusal=sorry, **BEHIND_PROXY) as site:
        send_flood(send)
        yield send, site.clock


def test_a_known_flooder_is_rejected_before_the_apps_middleware_with_the_apps_own_response(flooded):
    send, _ = flooded
    browser = {"origin": "https://a.example"}
    first = send("flood", {**waited(), **browser, "x-request-id": "1", "cf-ray": "1"})
    calls = Stack.calls
    second = send("flood", {**waited(), **browser, "x-request-id": "2", "cf-ray": "2"})

    assert calls == Stack.calls
    assert (429, "Sorry", "1") == (second.status_code, second.text, second.headers["retry-after"])
    assert "https://a.example" == second.headers["access-control-allow-origin"]
    assert ("1", None) == (first.headers["x-request-id"], second.headers.get("x-request-id"))
    assert "set-cookie" not in second.headers and not getattr(second, "cookies", None)


def test_a_rejection_is_rendered_again_for_another_origin(flooded):
    send, _ = flooded
    for origin in ("https://a.example", "https://b.example"):
        response = send("flood", {**waited(), "origin": origin})
        assert (429, origin) == (response.status_code, response.headers["access-control-allow-origin"])


def test_a_rejection_is_rendered_again_after_some_seconds(flooded):
    send, clock = flooded
    send("flood", waited())
    clock.advance(5.1)
    calls = Stack.calls
    send("flood", waited())
    assert calls + 1 == Stack.calls


def test_a_flooders_request_that_has_not_waited_is_served_despite_a_rendered_rejection(flooded):
    send, _ = flooded
    assert [429, 200] == [send("flood", waited(seconds)).status_code for seconds in (30.0, 0.0)]
