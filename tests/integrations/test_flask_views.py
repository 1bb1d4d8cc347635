"""Flask: what a view, a class or a blueprint says of itself counts over what the config says of its path."""

from __future__ import annotations

import functools

import pytest
from flask import Blueprint, Flask
from flask.views import MethodView, View

from ezthrottle_provider.testing import FakeClock, RecordingHook
from flask_ezthrottle import FairQueue

pytestmark = pytest.mark.unit

queue = FairQueue()


class House:
    """An app that charges one for a request, times its cost."""

    def __init__(self, **options):
        self.app = Flask("house")
        self.seen = RecordingHook()
        own = FairQueue(self.app, clock=FakeClock(100.0), cost="requests", **options)
        own.provider_of(self.app).hooks.add(self.seen)

    def charged(self, path="/", method="GET"):
        """What a request cost; None: it did not queue."""
        self.seen.events.clear()
        with self.app.test_client().open(path, method=method) as response:
            assert 200 == response.status_code
        costs = [event.cost for event in self.seen.events if type(event).__name__ == "Finished"]
        return costs[0] if costs else None


def another(view):
    """A decorator as they usually are."""

    @functools.wraps(view)
    def call(*arguments, **keywords):
        return view(*arguments, **keywords)

    return call


@pytest.mark.parametrize(
    "order",
    [
        lambda route, mark: route(mark(lambda: "")),
        lambda route, mark: mark(route(lambda: "")),
        lambda route, mark: route(another(mark(lambda: ""))),
        lambda route, mark: route(mark(another(lambda: ""))),
    ],
    ids=("below the route", "above it", "inside another", "around another"),
)
def test_decorators_may_stand_in_any_order(order):
    house = House()
    order(house.app.route("/ten", endpoint="ten"), queue.policy(cost=10))
    order(house.app.route("/free", endpoint="free"), queue.exempt)
    house.app.add_url_rule("/", view_func=lambda: "", endpoint="plain")
    assert (10.0, None, 1.0) == (house.charged("/ten"), house.charged("/free"), house.charged())


def test_an_async_view_is_a_view():
    house = House()

    @house.app.get("/")
    @queue.policy(cost=10)
    async def view():
        return ""

    assert 10.0 == house.charged()


def test_a_class_its_methods_and_what_it_becomes_may_be_marked():
    @queue.policy(cost=2)
    class Items(MethodView):
        def get(self):
            return ""

        @queue.policy(cost=3)
        def post(self):
            return ""

    class Exports(View):
        decorators = (queue.policy(cost=4),)

        def dispatch_request(self):
            return ""

    house = House()
    house.app.add_url_rule("/items", view_func=Items.as_view("items"))
    house.app.add_url_rule("/dear", view_func=queue.policy(cost=5)(Items.as_view("dear")))
    house.app.add_url_rule("/exports", view_func=Exports.as_view("exports"))
    seen = [house.charged("/items", method) for method in ("GET", "HEAD", "POST", "OPTIONS")]
    assert [2.0, 2.0, 3.0, 2.0] == seen
    assert (5.0, 4.0) == (house.charged("/dear"), house.charged("/exports"))


def test_a_method_of_an_object_may_be_marked():
    class Site:
        def page(self):
            return ""

    house = House()
    house.app.add_url_rule("/", view_func=queue.policy(cost=6)(Site().page))
    assert 6.0 == house.charged()


def test_a_blueprint_speaks_for_its_views_and_those_of_blueprints_in_it():
    house = House()
    outer, inner, free = (Blueprint(name, name) for name in ("outer", "inner", "free"))
    for blueprint in (outer, inner, free):
        blueprint.add_url_rule(f"/{blueprint.name}", view_func=lambda: "", endpoint="view")
    inner.add_url_rule("/own", view_func=queue.policy(cost=3)(lambda: ""), endpoint="own")
    queue.policy(cost=2)(outer)
    outer.register_blueprint(inner)
    house.app.register_blueprint(outer)
    house.app.register_blueprint(free, name="another")
    queue.exempt(free)
    paths = ("/outer", "/inner", "/own", "/free")
    assert [2.0, 2.0, 3.0, None] == [house.charged(path) for path in paths]


def test_a_view_says_more_than_the_config_of_its_path():
    house = House(routes=[{"path": "/*", "cost": 7, "priority": 2}])
    house.app.add_url_rule("/", view_func=queue.policy(priority=9)(lambda: ""), endpoint="prior")
    house.app.add_url_rule("/cheap", view_func=queue.policy(cost=0.5)(lambda: ""), endpoint="cheap")
    assert (7.0, 0.5) == (house.charged(), house.charged("/cheap"))


def test_a_stream_keeps_its_slot_for_as_long_as_its_view_says():
    house = House(max_concurrent=1)
    provider = house.app.extensions["ezthrottle"].provider
    held = []

    def stream():
        for chunk in ("first", "second"):
            held.append(provider.snapshot().pools[0].in_flight)
            yield chunk

    for hold in ("body", "first-byte", "none"):
        house.app.add_url_rule(f"/{hold}", view_func=queue.policy(hold=hold)(lambda: stream()), endpoint=hold)
    for hold in ("body", "first-byte", "none"):
        _ = house.app.test_client().get(f"/{hold}").data
    assert [1, 1, 1, 0, 0, 0] == held
    assert 0 == provider.streams.total()


def test_invented_paths_and_methods_leave_nothing_behind():
    house = House()
    house.app.add_url_rule("/", view_func=lambda: "", endpoint="plain")
    for number in range(100):
        house.app.test_client().open(f"/{number}", method=f"M{number}").close()
        house.app.test_client().open("/", method=f"M{number}").close()
    assert {} == house.app.extensions["ezthrottle"]._overrides


def test_a_senseless_policy_is_refused_where_it_is_written():
    for options in ({"cost": 0}, {"hold": "ever"}, {"priority": 10}):
        with pytest.raises(ValueError, match=next(iter(options))):
            queue.policy(**options)


def test_a_view_and_a_blueprint_may_have_a_quota_of_their_own():
    app = Flask("house")
    FairQueue(app, identify="ip", clock=FakeClock(100.0))
    pages = Blueprint("pages", __name__)
    pages.add_url_rule("/a", view_func=lambda: "", endpoint="a")
    pages.add_url_rule("/b", view_func=lambda: "", endpoint="b")
    app.register_blueprint(queue.policy(quota=["2/minute", "9/hour"])(pages))
    statuses = iter([401, 200, 401, 200])
    app.add_url_rule(
        "/login", view_func=queue.policy(quota="2/hour", quota_statuses=[401])(lambda: ("", next(statuses)))
    )
    client = app.test_client()

    assert [200, 200, 429] == [client.get(path).status_code for path in ("/a", "/b", "/a")]
    assert [401, 200, 401, 429] == [client.get("/login").status_code for _ in range(4)]
    with pytest.raises(ValueError, match="must be a number per second"):
        queue.policy(quota="many")
