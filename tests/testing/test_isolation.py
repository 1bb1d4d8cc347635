"""An app can be tested without its Redis, and no test leaves anything in a provider for the next one."""

import os
import subprocess
import sys
from contextlib import closing

import pytest
import redis

from ezthrottle_provider import ConfigError, Provider
from testsupport.helpers import until

pytestmark = pytest.mark.slow

# The fixture would reset the providers of all other tests, so these run in a process of their own.
TESTS = """
import gc, os, pytest
from flask import Flask, request
from ezthrottle_provider import Customer, Provider, get_customer, set_customer
from ezthrottle_provider.inbound.scope import ticket_of
from ezthrottle_provider.testing import reset_ezthrottle
from flask_ezthrottle import FairQueue

OWNERS = {}
TIERS = {"default": {"quota": "2/day"}, "pro": {"quota": "9/day"}, "slow": {"rps": 0.001}}
ROUTES = [{"path": "/export", "quota": "1/hour", "strategy": "moving-window"}]

def create(**options):
    app = Flask(__name__)
    provider = FairQueue(app, tiers=TIERS, routes=ROUTES, max_wait=60, **options).provider_of(app)
    provider.update(max_queue=7)
    app.config["EZTHROTTLE_MAX_STREAMS"] = 3

    @app.get("/<path>")
    def view(path):
        if path == "login":
            set_customer(request, "acme")
        return ticket_of(request).customer if "queue" in path else get_customer(request)

    def get(path="/items", key="key"):
        with app.test_client().get(path, headers={"x-api-key": key}) as response:
            return response.text if response.status_code == 200 else response.status_code

    return provider, get

provider, get = create(resolve=OWNERS.get)
_, get_learned = create(namespace=provider.config.namespace + "-learned")
pytestmark = pytest.mark.parametrize("run", range(3))

def test_everything(run):
    config, current = provider.config, provider.runtime.current
    assert (7, {}, frozenset(), False) == (config.max_queue, config.customers, current.paused, current.is_off)
    assert [(2, 0)] == [(quota.amount, quota.used) for quota in provider.usage("acme")]
    OWNERS.update(key=Customer("acme"), moved=Customer(f"owner-{run}"), slow=Customer("slow", tier="slow"))
    assert ["id:acme", 429, "id:acme", 429] == [get("/export"), get("/export"), get(), get()]
    assert [f"id:owner-{run}", "id:slow"] == [get(key="moved"), get(key="slow")]
    assert 3 == provider.config.max_streams

    provider.change(Customer("acme", tier="pro"))
    provider.limit("acme", rps=0.001)
    provider.pause("acme")
    provider.update(max_queue=1)
    provider.off()

def test_learned_keys(run):
    assert ["ip:127.0.0.1", "id:acme", "id:acme"] == [get_learned(path) for path in ("/queue", "/login", "/queue")]

def test_dropped_provider(run):
    dropped = Provider(namespace=provider.config.namespace + "-dropped")
    assert not dropped.runtime.current.is_off
    dropped.off()
    del dropped
    gc.collect()
"""

DISABLED_APPS = """
import json, sys, django, flask, starlette.applications, starlette.responses, starlette.routing, starlette.testclient
from django.conf import settings
from ezthrottle_provider import set_cost, set_customer, take_quota
from ezthrottle_provider.inbound.runtime import LIVE_RUNTIMES
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware

options = json.loads(sys.argv[1])

def work(request):
    set_customer(request, "acme")
    take_quota(request, {"tokens": 5})
    set_cost(request, {"tokens": 5})
    return "done"

route = starlette.routing.Route("/", lambda request: starlette.responses.Response(work(request)))
asgi = starlette.applications.Starlette(routes=[route])
asgi.add_middleware(FairQueueMiddleware, **options)

wsgi = flask.Flask(__name__)
FairQueue(wsgi)
wsgi.config.update({f"EZTHROTTLE_{key.upper()}": value for key, value in options.items()})
wsgi.get("/")(lambda: work(flask.request))

settings.configure(
    SECRET_KEY="s", ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, INSTALLED_APPS=["django_ezthrottle"],
    MIDDLEWARE=["django_ezthrottle.middleware.FairQueueMiddleware"], EZTHROTTLE=options,
)
django.setup()
import django.test
urlpatterns = [django.urls.path("", lambda request: django.http.HttpResponse(work(request)))]
django.core.management.call_command("check")

with starlette.testclient.TestClient(asgi) as client:
    for one in (client, wsgi.test_client(), django.test.Client()) * 2:
        assert 200 == one.get("/").status_code
for runtime in LIVE_RUNTIMES:
    runtime.billing().usage("acme")
    runtime.controls.overrides.pause("acme", paused=True)
    runtime.accounting.reset_quotas()
assert "redis" not in sys.modules
"""


def python(folder, *arguments, **variables):
    environment = {**os.environ, "TMPDIR": str(folder), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **variables}
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("has_redis", [False, True])
def test_the_fixture_resets_every_provider(has_redis, store_server, tmp_path):
    (tmp_path / "test_app.py").write_text(TESTS)
    variables = {
        "EZTHROTTLE_REDIS_URL": store_server.url + "?socket_timeout=1" if has_redis else "",
        "EZTHROTTLE_NAMESPACE": store_server.fresh_namespace(),
        "EZTHROTTLE_SECRET": "s" * 32,
    }
    done = python(tmp_path, "-m", "pytest", "-x", "-W", "error", **variables)
    assert 0 == done.returncode, done.stdout + done.stderr


LOGINS = """
from contextlib import nullcontext
from flask import Flask, request
from ezthrottle_provider import take_quota
from ezthrottle_provider.testing import isolated_providers
from flask_ezthrottle import FairQueue

def log_in():
    app = Flask(__name__)
    tiers = {"default": {"quota": "1/year"}}
    provider = FairQueue(app, usage_db="usage.db", trust_keys=True, secret="s" * 32, tiers=tiers).provider_of(app)
    app.post("/")(lambda: take_quota(request, {"logins": 1}, key="ada", quota="1/hour") and "" or "")
    with app.test_client().post("/", headers={"x-api-key": "key"}) as response:
        print(response.status_code)
    provider.close()

for isolation in (nullcontext, isolated_providers, isolated_providers, nullcontext):
    with isolation():
        log_in()
"""


def test_an_app_from_a_factory_takes_no_counts_from_usage_db(tmp_path):
    done = python(tmp_path, "-c", LOGINS)
    assert ["200", "200", "200", "429"] == done.stdout.split(), done.stderr


def test_control_without_the_fixture_only_the_first_run_passes(tmp_path):
    (tmp_path / "test_app.py").write_text(TESTS.replace("import reset_ezthrottle", "import *"))
    assert "6 failed, 3 passed" in python(tmp_path, "-m", "pytest", "--tb=no").stdout


def test_a_reset_needs_neither_pytest_nor_a_redis_client(tmp_path):
    source = (
        "import sys; sys.modules.update(pytest=None, redis=None)\n"
        "from ezthrottle_provider.testing import *\n"
        "with isolated_providers(): pass"
    )
    assert "" == python(tmp_path, "-c", source).stderr


@pytest.mark.parametrize("has_url", [False, True])
@pytest.mark.parametrize(("options", "variable"), [("{}", "false"), ('{"enabled": false}', "")])
def test_a_disabled_app_needs_no_redis_and_no_secret(options, variable, has_url, store_server, tmp_path):
    config = 'redis_url = "env:SHOP_REDIS"\nsecret = "env:SHOP_SECRET"\ntiers.default.quota = "1/day;1 tokens/day"'
    (tmp_path / "app.toml").write_text(config)
    variables = {"EZTHROTTLE_ENABLED": variable, "SHOP_REDIS": store_server.url if has_url else ""}
    done = python(tmp_path, "-c", DISABLED_APPS, options, EZTHROTTLE_CONFIG="app.toml", **variables)
    assert 0 == done.returncode, done.stderr


def test_a_provider_begins_to_share_when_it_is_enabled(store_server):
    options = {"redis_url": store_server.url, "namespace": store_server.fresh_namespace(), "secret": "s" * 32}
    with closing(Provider(enabled=False, **options)) as late, closing(Provider(**options)) as script:
        script.pause("acme")
        late.runtime.lifecycle.start_blocking()
        assert late.sharing() is None

        late.update(enabled=True)
        until(lambda: {"id:acme"} == late.runtime.current.paused)


def test_a_provider_with_redis_cannot_be_enabled_without_a_secret(store_server):
    with redis.Redis.from_url(store_server.url) as client:
        for options in ({"redis_url": store_server.url}, {"redis": client}):
            provider = Provider(enabled=False, **options)
            with pytest.raises(ConfigError, match="needs a secret"):
                provider.update(enabled=True)
            assert not provider.runtime.current.enabled
