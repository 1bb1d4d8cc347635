"""Hidden routes, risky settings in code and unknown names are reported, and their controls are not."""

import pickle
import re
import subprocess
import sys
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest
from click.testing import CliRunner
from flask import Flask

from ezthrottle_provider import Customer, Provider
from ezthrottle_provider.cli.check import command as check
from ezthrottle_provider.config import Route, Tier, examine, load
from ezthrottle_provider.config.tiers import tier_named, with_unknown
from ezthrottle_provider.inbound.routes import PolicyTable, RouteQuota
from flask_ezthrottle import FairQueue


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def logged(caplog):
    return re.findall(r"W0\d\d(?=:)", caplog.text)


def is_hidden(*routes, **options):
    entries = [{"path": route.split()[-1], "methods": route.split()[:-1], "quota": "1/day"} for route in routes]
    return "E027" in [error.id for error in examine(routes=entries, **options).problems]


@pytest.mark.slow
def test_route_is_reported_exactly_if_no_path_reaches_it():
    patterns = ["/*", "/a", "/a*", "/a/*", "/a/b", "/a/b/", "/a/{id}", "/a/:id/b", "/*/b", "/a/<path:rest>", "/{x}/b"]
    paths = ["/" + "/".join(parts) for n in (1, 2, 3) for parts in product(["a", "b", "ab", ""], repeat=n)]
    for first, second in product(patterns, repeat=2):
        table = PolicyTable([Route(path=first), Route(path=second, cost=2)], ())
        is_reached = any(table["GET", path].cost_multiplier == 2 for path in paths)
        assert (not is_reached) == is_hidden(first, second), (first, second)


def test_methods_and_exempt_patterns_decide_whether_a_route_is_hidden():
    assert is_hidden("POST /api/*", "GET POST /api/login")
    assert not is_hidden("GET /api/*", "/api/login")
    assert not is_hidden("GET /api/*", "HEAD /api/login")
    assert is_hidden("/api/login", exempt=["/api/*"])
    assert not is_hidden("/health/report")


def test_config_in_code_gets_each_warning_once(caplog):
    with closing(Provider(trusted_proxies=["0.0.0.0/0"])) as provider:
        provider.update(max_wait=61)
        provider.update(max_queue=5)
    assert ["W003", "W009"] == logged(caplog)


@pytest.mark.parametrize(("setting", "code"), [("enforce = false", 0), ('enforce = "5%"', 0), ("enabled = false", 1)])
def test_dry_run_passes_the_strict_check(setting, code):
    Path("ezthrottle.toml").write_text(f"[inbound]\nmax_concurrent = 8\n{setting}\n")
    assert code == CliRunner().invoke(check, ["--strict", "--no-import"]).exit_code


@pytest.mark.parametrize(
    ("name", "count"),
    [
        *[("tier:fre", 1), ("tier:free", 0), ("ip:192.0.2.0/24", 1), ("192.0.2.7", 1), ("ip:192.0.2.7", 0)],
        *[("ip:198.51.100.0/24", 0), ("ip:198.51.100.7", 1)],
    ],
)
def test_pause_of_a_name_that_matches_nobody_is_reported(name, count, caplog):
    with closing(Provider(tiers={"free": {"shared_queue": True}}, customers={"ip:198.51.100.0/24": {}})) as provider:
        provider.pause(name)
    assert count == logged(caplog).count("W036")


@pytest.mark.parametrize(("name", "code"), [("198.51.100.0/24", 0), ("2001:db8::1", 0), ("198.51.100.*", 1)])
def test_the_strict_check_refuses_an_address_that_is_none(name, code):
    Path("ezthrottle.toml").write_text(f'[inbound.customers."ip:{name}"]\nexempt = true\n')
    assert code == CliRunner().invoke(check, ["--strict", "--no-import"]).exit_code


@pytest.mark.parametrize("tier", [{}, {"shared_queue": True, "quota": "9/year"}])
def test_script_asks_redis_whether_a_customer_exists(tier, store_server, caplog):
    options = {"redis_url": store_server.url, "secret": "s" * 32, "namespace": store_server.fresh_namespace()}
    options |= {"tiers": {"free": tier}, "resolve": lambda key: Customer("acme", tier="free")}
    with closing(Provider(**options)) as worker:
        app = Flask("example")
        FairQueue(app, provider=worker)
        app.test_client().get("/", headers={"x-api-key": "key"}, buffered=True)

    with closing(Provider(**options)) as script:
        script.pause("acme")
        assert "W036" not in logged(caplog)
        script.pause("acmee")
        script.limit("amce", rps=1)
    assert 2 == logged(caplog).count("W036")


def test_statuses_in_a_decorator_need_a_quota():
    RouteQuota.from_decorator("5/minute", [403])
    with pytest.raises(ValueError, match="quota_statuses has no effect without a quota"):
        RouteQuota.from_decorator(None, [401])


def test_an_unknown_tier_has_the_lowest_of_each_limit_unless_default_is_declared():
    tiers = {
        "free": {"quota": "100/day;9 tokens/day", "rps": 5, "burst": 9},
        "pro": {"quota": "50/day;1000/month", "rps": 50, "burst": 3, "max_concurrent": 4, "weight": 4},
        "unverified": {"quota": "1/day"},
    }
    lowest = Tier(quota=["9 tokens/day", "1000/month", "50/day"], rps=5, burst=3, max_concurrent=4)
    for declared, expected in (({}, lowest), ({"default": {}}, Tier())):
        # A dispatcher gets the tiers pickled.
        table = with_unknown(pickle.loads(pickle.dumps(dict(load(tiers=tiers | declared).updated().tiers))))
        assert expected == table[tier_named("fre", table)]
        assert ["pro", "default"] == [tier_named(name, table) for name in ("PRO", "")]
    assert "pro" == load(tiers=tiers, customers={"acme": {"tier": "Pro"}}).customers["acme"].tier


GUARD = '[[inbound.routes]]\npath = "/login"\nquota = "5/minute"\n'
APPS = {
    "fastapi": "from fastapi import FastAPI\nfrom starlette_ezthrottle import FairQueueMiddleware\n"
    "app = FastAPI()\napp.add_middleware(FairQueueMiddleware, **OPTIONS)\napp.post(PATH)(lambda: '')",
    "flask": "from flask import Flask\nfrom flask_ezthrottle import FairQueue\n"
    "app = Flask('shop')\nFairQueue(app, **OPTIONS)\napp.post(PATH)(lambda: '')",
}


@pytest.mark.slow
@pytest.mark.parametrize("framework", APPS)
@pytest.mark.parametrize(
    ("path", "options", "code", "text"),
    [
        ("/login", {}, 0, "app: app:app"),
        ("/api/login", {}, 1, 'Set path = "/api/login"'),
        ("/sessions", {}, 1, '"/login" matches no view'),
        ("/login", {"exempt": ["/log*"]}, 1, "E027  inbound.routes[0]"),
    ],
)
def test_check_compares_the_config_with_the_app(framework, path, options, code, text):
    Path("ezthrottle.toml").write_text(GUARD)
    Path("app.py").write_text(f"PATH, OPTIONS = {path!r}, {options!r}\n{APPS[framework]}")
    command = [sys.executable, "-c", "from ezthrottle_provider.cli import main; main()", "check", "--strict"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (code, True) == (done.returncode, text in done.stdout), done.stdout + done.stderr
