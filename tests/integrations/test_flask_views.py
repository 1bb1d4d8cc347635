"""Flask: the policy of a view, a class or a blueprint overrides the config of its path."""

import functools

import pytest
from flask import Blueprint, Flask
from flask.views import MethodView, View

from ezthrottle_provider.testing import FakeClock, RecordingHook
from flask_ezthrottle import FairQueue

pytestmark = pytest.mark.unit

queue = FairQueue()


class AppHarness:
    """An app that charges one for a request, times its cost."""

    def __init__(self, **options):
        self.app = Flask("api")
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
def test_decorators_work_in_any_order(order):
    harness = AppHarness()
    order(harness.app.route("/ten", endpoint="ten"), queue.policy(cost=10))
    order(harness.app.route("/free", endpoint="free"), queue.exempt)
    harness.app.add_url_rule("/", view_func=lambda: "", endpoint="plain")
    assert (10.0, None, 1.0) == (harness.charged("/ten"), harness.charged("/free"), harness.charged())


def test_policy_applies_to_an_async_view():
    harness = AppHarness()

    @harness.app.get("/")
    @queue.policy(cost=10)
    async def view():
        return ""

    assert 10.0 == harness.charged()


def test_policy_applies_to_classes_methods_and_as_view():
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

    harness = AppHarness()
    harness.app.add_url_rule("/items", view_func=Items.as_view("items"))
    harness.app.add_url_rule("/expensive", view_func=queue.policy(cost=5)(Items.as_view("expensive")))
    harness.app.add_url_rule("/exports", view_func=Exports.as_view("exports"))
    seen = [harness.charged("/items", method) for method in ("GET", "HEAD", "POST", "OPTIONS")]
    assert [2.0, 2.0, 3.0, 2.0] == seen
    assert (5.0, 4.0) == (harness.charged("/expensive"), harness.charged("/exports"))


def test_policy_applies_to_a_bound_method():
    class Site:
        def page(self):
            return ""

    harness = AppHarness()
    harness.app.add_url_rule("/", view_func=queue.policy(cost=6)(Site().page))
    assert 6.0 == harness.charged()


def test_blueprint_policy_applies_to_its_views_and_nested_blueprints():
    harness = AppHarness()
    outer, inner, free = (Blueprint(name, name) for name in ("outer", "inner", "free"))
    for blueprint in (outer, inner, free):
        blueprint.add_url_rule(f"/{blueprint.name}", view_func=lambda: "", endpoint="view")
    inner.add_url_rule("/own", view_func=queue.policy(cost=3)(lambda: ""), endpoint="own")
    queue.policy(cost=2)(outer)
    outer.register_blueprint(inner)
    harness.app.register_blueprint(outer)
    harness.app.register_blueprint(free, name="another")
    queue.exempt(free)
    paths = ("/outer", "/inner", "/own", "/free")
    assert [2.0, 2.0, 3.0, None] == [harness.charged(path) for path in paths]


def test_view_policy_overrides_the_route_config():
    harness = AppHarness(routes=[{"path": "/*", "cost": 7, "priority": 2}])
    harness.app.add_url_rule("/", view_func=queue.policy(priority=9)(lambda: ""), endpoint="prior")
    harness.app.add_url_rule("/cheap", view_func=queue.policy(cost=0.5)(lambda: ""), endpoint="cheap")
    assert (7.0, 0.5) == (harness.charged(), harness.charged("/cheap"))


def test_stream_releases_its_slot_as_the_views_hold_specifies():
    harness = AppHarness(max_concurrent=1)
    provider = harness.app.extensions["ezthrottle"].provider
    held = []

    def stream():
        for chunk in ("first", "second"):
            held.append(provider.snapshot().pools[0].in_flight)
            yield chunk

    for hold in ("body", "first-byte", "none"):
        harness.app.add_url_rule(f"/{hold}", view_func=queue.policy(hold=hold)(lambda: stream()), endpoint=hold)
    for hold in ("body", "first-byte", "none"):
        _ = harness.app.test_client().get(f"/{hold}").data
    assert [1, 1, 1, 0, 0, 0] == held
    assert 0 == provider.runtime.streams.total()


@pytest.mark.slow
def test_unknown_paths_and_methods_are_not_cached():
    harness = AppHarness()
    harness.app.add_url_rule("/", view_func=lambda: "", endpoint="plain")
    for number in range(100):
        harness.app.test_client().open(f"/{number}", method=f"M{number}").close()
        harness.app.test_client().open("/", method=f"M{number}").close()
    assert {} == harness.app.extensions["ezthrottle"]._overrides


def test_invalid_policy_raises_at_decoration():
    for options in ({"cost": 0}, {"hold": "ever"}, {"priority": 10}):
        with pytest.raises(ValueError, match=next(iter(options))):
            queue.policy(**options)


def test_view_and_a_blueprint_may_have_a_quota_of_their_own():
    app = Flask("api")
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
