"""A valid key gets in although the quota of its address is used up, and guessing stays bounded."""

from contextlib import ExitStack

import pytest

from testsupport.frameworks.django_project import serving  # first: it configures Django

# isort: split
import fastapi
import flask
from django.http import HttpResponse
from django.urls import path
from fastapi.testclient import TestClient

from ezthrottle_provider import set_customer
from ezthrottle_provider.testing import FakeClock
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware

pytestmark = pytest.mark.slow

QUOTA = "3/24 hours"
PLACES = {
    "tier": {"tiers": {"unverified": {"quota": QUOTA}}},
    "moving tier": {"tiers": {"unverified": {"quota": QUOTA, "strategy": "moving-window"}}},
    "route": {"routes": [{"path": "/*", "quota": QUOTA}]},
    "failures": {"routes": [{"path": "/*", "quota": QUOTA, "quota_statuses": [401]}]},
}
ROUTES = ("private", "optional", "login")


class Site:
    """/private needs a valid key, /optional takes one, and /login fails whatever the key is."""

    def __init__(self, header):
        self.clock = FakeClock(100.0)
        self.header = header
        self.expired = set()
        self.runs = 0
        self.client = None

    def handle(self, request, route):
        self.runs += 1
        key = request.headers.get(self.header, "")
        if key.startswith("valid") and key not in self.expired and route != "/login":
            set_customer(request, f"owner of {key}")
            return 200
        return 200 if route == "/optional" else 401

    def send(self, key, method="get", route="private"):
        return getattr(self.client, method)(f"/{route}", headers={self.header: key} if key else {})

    def guess(self, times, *arguments, pause_s=0):
        before = self.runs
        for number in range(times):
            self.send(f"guess {before} {number}", *arguments)
            self.clock.advance(pause_s)
        return self.runs - before


@pytest.fixture(params=["fastapi", "flask", "django"])
def start(request):
    def start(place, header="x-api-key"):
        site = Site(header)
        options = {**PLACES[place], "clock": site.clock}
        if request.param == "fastapi":

            def view(request: fastapi.Request):
                return fastapi.Response(status_code=site.handle(request, request.url.path))

            app = fastapi.FastAPI()
            app.add_middleware(FairQueueMiddleware, **options)
            for route in ROUTES:
                app.add_api_route(f"/{route}", view, methods=["GET", "POST"])
            site.client = stack.enter_context(TestClient(app))
        elif request.param == "flask":

            def view():
                return "", site.handle(flask.request, flask.request.path)

            app = flask.Flask(__name__)
            FairQueue(app, **options)
            for route in ROUTES:
                app.add_url_rule(f"/{route}", route, view, methods=["GET", "POST"])
            site.client = app.test_client()
        else:

            def view(request):
                return HttpResponse(status=site.handle(request, request.path))

            patterns = [path(route, view) for route in ROUTES]
            site.client = stack.enter_context(serving(*patterns, trust_keys=False, **options)).client
        return site

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize("method", ["get", "post"])
@pytest.mark.parametrize("header", ["x-api-key", "authorization", "x-auth-token"])
@pytest.mark.parametrize("place", PLACES)
def test_an_expired_key_does_not_lock_out_its_replacement(start, place, header, method):
    site = start(place, header)
    site.send("valid 1", method)
    site.expired.add("valid 1")
    assert 429 == [site.send("valid 1", method).status_code for _ in range(12)][-1]
    assert 200 == site.send("valid 2", method).status_code


@pytest.mark.parametrize("method", ["get", "post"])
@pytest.mark.parametrize("keys", [[""] * 9, ["a", "b", "c"] * 3])
@pytest.mark.parametrize("place", ["tier", "moving tier", "route"])
def test_a_workers_first_customers_get_in_after_strangers(start, place, keys, method):
    site = start(place)
    assert [401] * 3 + [429] * 6 == [site.send(key, method).status_code for key in keys]
    assert [200] * 8 == [site.send(f"valid {number}", method).status_code for number in range(8)]


@pytest.mark.parametrize("place", PLACES)
def test_guesses_are_bounded_and_delay_a_new_key_by_five_minutes_at_most(start, place):
    site = start(place)
    site.send("valid 1")
    assert site.guess(20) <= 3 + 5
    assert site.guess(59, pause_s=60) <= 12

    wait_s = int(site.send("valid 2").headers["retry-after"])
    assert wait_s <= 300
    site.clock.advance(wait_s)
    assert 200 == site.send("valid 2").status_code


@pytest.mark.parametrize("place", ["tier", "route"])
def test_a_key_that_was_accepted_before_gets_in_during_guesses(start, place):
    # No owner is remembered for a key in this header, as for any key after ten idle minutes.
    site = start(place, "x-auth-token")
    site.send("valid 1")
    site.guess(20)
    assert (429, 200) == (site.send("valid 2").status_code, site.send("valid 1").status_code)


@pytest.mark.parametrize(
    ("place", "route", "runs"),
    [("failures", "login", 3), ("route", "login", 4), ("route", "optional", 4), ("tier", "optional", 4)],
)
def test_made_up_keys_buy_no_steady_supply_of_logins_or_work(start, place, route, runs):
    site = start(place)
    site.send("valid 1", "post", "optional")
    assert runs == site.guess(30, "post", route, pause_s=600)
