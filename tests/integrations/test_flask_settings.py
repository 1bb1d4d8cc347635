"""Flask: where an app's settings come from, when their errors are reported, and Flask-Login's users."""

import signal
import threading
from contextlib import closing

import pytest
from flask import Flask, current_app, g
from flask_login import FlaskLoginClient, LoginManager, UserMixin, login_required

from ezthrottle_provider import ConfigError, Customer, Provider
from ezthrottle_provider.testing import RecordingHook
from flask_ezthrottle import FairQueue

pytestmark = pytest.mark.unit


def make(**settings):
    app = Flask("api")
    app.secret_key = "for tests"
    app.config.update(settings)
    app.add_url_rule("/", view_func=lambda: "hello", endpoint="hello")
    return app


def slots(queue, app):
    return queue.provider_of(app).config.max_concurrent


# Settings


def test_settings_may_change_until_the_first_request():
    app = make()
    queue = FairQueue(app)
    app.config["EZTHROTTLE_MAX_CONCURRENT"] = 7
    app.config["EZTHROTTLE_TIERS"] = {"pro": {"weight": 4}}
    app.test_client().get("/").close()
    app.config["EZTHROTTLE_MAX_CONCURRENT"] = 9
    assert (7, 4.0) == (slots(queue, app), queue.provider_of(app).config.tiers["pro"].weight)


def test_precedence_is_keywords_settings_environment_file(tmp_path, monkeypatch):
    file = tmp_path / "ezthrottle.toml"
    file.write_text("[inbound]\nmax_concurrent = 1\nmax_queue = 1\nmax_wait = 1\nmax_hold = 1\n")
    monkeypatch.setenv("EZTHROTTLE_MAX_CONCURRENT", "2")
    monkeypatch.setenv("EZTHROTTLE_MAX_QUEUE", "2")
    monkeypatch.setenv("EZTHROTTLE_MAX_WAIT", "2")
    for named in ({"EZTHROTTLE_CONFIG": file}, {}):
        app = make(EZTHROTTLE_MAX_CONCURRENT=3, EZTHROTTLE_MAX_QUEUE=3, **named)
        config = FairQueue(app, max_concurrent=4, config=None if named else file).provider_of(app).config
        assert (4, 3, 2.0, 1.0) == (config.max_concurrent, config.max_queue, config.max_wait, config.max_hold)


def test_disabled_queue_lets_everything_pass_untouched():
    app = make(EZTHROTTLE_ENABLED=False, EZTHROTTLE_MAX_CONCURRENT=1, EZTHROTTLE_MAX_WAIT=0)
    FairQueue(app)
    kept = [app.test_client().get("/") for _ in range(3)]
    assert [200, 200, 200] == [response.status_code for response in kept]
    assert "x-ezthrottle-rps" not in kept[0].headers


def test_apps_of_one_queue_have_slots_of_their_own():
    queue = FairQueue(max_wait=0)
    apps = [make(EZTHROTTLE_MAX_CONCURRENT=number) for number in (1, 2)]
    for app in apps:
        queue.init_app(app)
    kept = [app.test_client().get("/") for app in apps for _ in range(2)]
    assert [200, 429, 200, 200] == [response.status_code for response in kept]
    with apps[1].app_context():
        assert queue.provider is queue.provider_of(apps[1])
        assert 2 == queue.provider.snapshot().pools[0].in_flight


def test_apps_may_share_a_provider_and_change_it():
    provider = Provider(max_concurrent=2)
    for settings in ({}, {"EZTHROTTLE_MAX_CONCURRENT": 5}):
        app = make(**settings)
        assert provider is FairQueue(app, provider=provider).provider_of(app)
    assert 5 == provider.config.max_concurrent
    with pytest.raises(TypeError, match="either"):
        FairQueue(provider=provider, max_concurrent=2)


def test_init_app_is_idempotent_and_rejects_a_second_queue():
    app = make()
    queue = FairQueue(app)
    in_front = app.wsgi_app
    queue.init_app(app)
    assert in_front is app.wsgi_app
    with pytest.raises(RuntimeError, match="another FairQueue"):
        FairQueue(app)
    with pytest.raises(RuntimeError, match="init_app"):
        queue.provider_of(make())


def test_concurrent_threads_get_the_same_provider():
    app = make()
    found = []
    queue = FairQueue(app)
    start = threading.Barrier(8)

    def get_provider():
        start.wait()
        found.append(queue.provider_of(app))

    threads = [threading.Thread(target=get_provider) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (8, 1) == (len(found), len(set(map(id, found))))


# Config errors


def test_init_app_reports_all_config_errors():
    with pytest.raises(ConfigError) as caught:
        FairQueue(make(EZTHROTTLE_MAX_WAITING=3, EZTHROTTLE_MAX_CONCURRENT="eight"), max_hold=-1)
    assert {"E003", "E007"} == {problem.id for problem in caught.value.problems}
    assert 3 == len(caught.value.problems)


def test_missing_settings_fail_each_request_until_they_are_set():
    app = make(EZTHROTTLE_CUSTOMERS={"acme": {"tier": "pro"}}, EZTHROTTLE_REDIS_URL="redis://127.0.0.1:1/0")
    FairQueue(app)
    for _ in range(2):
        with pytest.raises(ConfigError) as caught:
            app.test_client().get("/")
        assert {"E011", "E015"} == {problem.id for problem in caught.value.problems}
    app.config.update(EZTHROTTLE_TIERS={"pro": {}}, EZTHROTTLE_REDIS_URL=None)
    assert b"hello" == app.test_client().get("/").data


# Customers


def test_resolver_runs_in_an_app_context():
    ended = []

    def resolve(key):
        g.session = "of the database"
        return Customer(f"{current_app.name}-{key}")

    async def resolve_async(key):
        return resolve(key)

    for function in (resolve, resolve_async):
        app = make()
        seen = RecordingHook()
        app.teardown_appcontext(lambda error: ended.append(g.pop("session", None)))
        FairQueue(app, resolve=function).provider_of(app).hooks.add(seen)
        app.test_client().get("/", headers={"x-api-key": "acme"}).close()
        assert "id:api-acme" == seen.events[-1].customer
    assert 2 == ended.count("of the database")


class User(UserMixin):
    def __init__(self, name):
        self.id = name


def with_login(**settings):
    app = make(**settings)
    seen = RecordingHook()
    loaded = []
    app.test_client_class = FlaskLoginClient
    FairQueue(app, identify="user", max_concurrent=4)
    manager = LoginManager(app)

    @manager.user_loader
    def load(name):
        loaded.append(name)
        return User(name)

    @manager.request_loader
    def load_by_token(request):
        token = request.headers.get("authorization")
        return User(token) if token else None

    app.extensions["ezthrottle"].provider.hooks.add(seen)
    return app, seen, loaded


def test_user_of_flask_login_is_a_customer_and_needs_no_query_to_queue():
    app, seen, loaded = with_login()
    customers = []
    for client, headers in (
        (app.test_client(user=User("ada")), {}),
        (app.test_client(), {"authorization": "bob"}),
        (app.test_client(user=User("ada")), {}),
        (app.test_client(), {}),
    ):
        client.get("/", headers=headers).close()
        customers.append(seen.events[-1].customer)
    assert ["user", "user", "user", "ip"] == [customer.partition(":")[0] for customer in customers]
    assert 3 == len(set(customers))
    assert customers[0] == customers[2]
    assert [] == loaded


def test_view_still_loads_its_user():
    app, _, loaded = with_login()
    app.add_url_rule("/own", view_func=login_required(lambda: "mine"), endpoint="own")
    assert b"mine" == app.test_client(user=User("ada")).get("/own").data
    assert ["ada"] == loaded


def test_failing_user_loader_fails_open():
    app, seen, _ = with_login()
    app.login_manager.request_loader(lambda request: 1 / 0)
    assert b"hello" == app.test_client().get("/").data
    assert "ResolverFailed" in [type(event).__name__ for event in seen.events]


def test_identifying_by_the_user_needs_flask_login():
    app = make()
    FairQueue(app, identify="user")
    with pytest.raises(ConfigError, match="Flask-Login"):
        app.test_client().get("/")


# The command


@pytest.mark.usefixtures("state_dir")
def test_commands_without_redis_succeed_only_while_the_app_runs():
    def codes():
        return [app.test_cli_runner().invoke(args=["ezthrottle", word]).exit_code for word in ("status", "off", "on")]

    app = make()
    FairQueue(app).provider_of(app)
    assert [1, 2, 2] == codes()
    with closing(Provider()) as running:
        running.runtime.lifecycle.start_blocking()
        assert [0, 0, 0] == codes()


def test_sighup_reloads_the_file_after_a_first_request_in_another_thread(tmp_path):
    path = tmp_path / "ezthrottle.toml"
    path.write_text("[inbound]\nmax_concurrent = 3\n")
    before = signal.getsignal(signal.SIGHUP)
    try:
        app = make()
        queue = FairQueue(app, config=path)
        thread = threading.Thread(target=lambda: app.test_client().get("/").close())
        thread.start()
        thread.join()
        provider = queue.provider_of(app)
        reloaded = threading.Event()
        provider.hooks.add(lambda event: reloaded.set())
        path.write_text("[inbound]\nmax_concurrent = 5\n")
        signal.raise_signal(signal.SIGHUP)
        assert reloaded.wait(10.0)
    finally:
        signal.signal(signal.SIGHUP, before)
    assert 5 == provider.config.max_concurrent
