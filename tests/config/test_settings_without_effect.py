"""Hidden routes, unread files, risky settings in code and unknown names are reported, and their controls are not."""

from __future__ import annotations

import re
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest
from click.testing import CliRunner
from flask import Flask

from ezthrottle_provider import Customer, Provider
from ezthrottle_provider.cli.check import command as check
from ezthrottle_provider.config import Route, examine, load
from ezthrottle_provider.inbound.routes import PolicyTable, RouteQuota
from flask_ezthrottle import FairQueue


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def logged(caplog):
    return re.findall(r"W0\d\d(?=:)", caplog.text)


def is_hidden(*routes, **options):
    entries = [{"path": route.split()[-1], "methods": route.split()[:-1]} for route in routes]
    return "W016" in [warning.id for warning in examine(routes=entries, **options).warnings]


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
    assert is_hidden("/health/report")
    assert not is_hidden("/health/report", exempt_defaults=False)


def test_config_in_code_gets_each_warning_once(caplog):
    with closing(Provider(trusted_proxies=["0.0.0.0/0"])) as provider:
        provider.update(max_wait=0)
        provider.update(max_queue=5)
    assert ["W006", "W001"] == logged(caplog)


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (lambda: None, ["W028"]),
        (lambda: {"max_streams": 3}, ["W028"]),
        (lambda: "other.toml", ["W028"]),
        (lambda: "./ezthrottle.toml", []),
        (lambda: load("ezthrottle.toml"), []),
        (lambda: load("ezthrottle.toml", max_wait=4), []),
    ],
)
def test_file_that_only_the_commands_read_is_reported(config, expected, caplog):
    Path("ezthrottle.toml").write_text("[inbound]\nmax_wait = 3\nmax_queue = 7\n")
    Path("other.toml").write_text("[inbound]\n")
    Provider(config()).close()
    assert expected == logged(caplog)


@pytest.mark.parametrize(("setting", "code"), [("enforce = false", 0), ('enforce = "5%"', 0), ("enabled = false", 1)])
def test_dry_run_passes_the_strict_check(setting, code):
    Path("ezthrottle.toml").write_text(f"[inbound]\nmax_concurrent = 8\n{setting}\n")
    assert code == CliRunner().invoke(check, ["--strict", "--no-import"]).exit_code


@pytest.mark.parametrize(
    ("name", "count"),
    [("tier:fre", 1), ("tier:free", 0), ("ip:192.0.2.0/24", 1), ("192.0.2.7", 1), ("ip:192.0.2.7", 0)],
)
def test_pause_of_a_name_that_matches_nobody_is_reported(name, count, caplog):
    with closing(Provider(tiers={"free": {"shared_queue": True}})) as provider:
        provider.pause(name)
    assert count == logged(caplog).count("W036")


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


def test_statuses_in_a_decorator_are_reported_only_without_a_quota(caplog):
    RouteQuota.from_decorator("5/minute", [403])
    RouteQuota.from_decorator(None, [401])
    assert ["W018: policy(quota_statuses=[401]) has no effect without a quota"] == caplog.messages
