"""Patterns of the config mean the path that the app's own router sees, however it is written."""

from __future__ import annotations

import pytest

from ezthrottle_provider.config import Route
from ezthrottle_provider.inbound.routes import PolicyTable

pytestmark = pytest.mark.unit


def exempts(pattern: str, path: str, prefix: str = "") -> bool:
    return PolicyTable((), [pattern], defaults=False)["GET", prefix + path, prefix].exempt


def pool(routes: list[Route], method: str, path: str = "/report") -> str:
    return PolicyTable(routes, ())[method, path].pool


@pytest.mark.parametrize("prefix", ["", "/api", "/api/", "/api/v1", "/caf\u00e9"])
@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("/ping", ["/ping", "/ping/", "//ping"], ["/", "/pings", "/ping/a", "/a/ping"]),
        ("/ping/", ["/ping", "/ping/"], ["/pings"]),
        ("/", ["/"], ["/a"]),
        ("/static/*", ["/static/", "/static/a/b.css", "/static//a"], ["/static", "/statics"]),
        ("/export*", ["/export", "/exports/1"], ["/a/export"]),
        ("/a?c", ["/abc", "/abc/"], ["/ac"]),
        ("/a%20b/caf%C3%A9", ["/a b/caf\u00e9"], ["/a%20b/caf%C3%A9"]),
        ("/a%2Ab", ["/a*b"], ["/a-b"]),
        ("/caf\u00e9", ["/caf\u00e9"], ["/cafe"]),
        ("*.css", ["/a/b.css"], ["/a/b.js"]),
        ("/*/ping", ["/a/ping"], ["/ping"]),
    ],
)
def test_a_pattern_means_the_same_below_every_prefix(
    prefix: str, pattern: str, matching: list[str], others: list[str]
) -> None:
    assert matching == [path for path in matching + others if exempts(pattern, path, prefix)]


@pytest.mark.parametrize("pattern", ["/api/ping", "/api/*", "/api/v1/ping", "/api/*/ping"])
def test_a_pattern_that_was_written_with_the_prefix_still_matches(pattern: str) -> None:
    prefix = "/api" if pattern == "/api/ping" else "/api/v1"
    assert exempts(pattern, "/ping", prefix)
    assert not exempts(pattern, "/ping")


def test_a_pattern_that_only_looks_like_the_prefix_does_not_match_everything() -> None:
    assert not exempts("/api*", "/ping", "/api")
    assert exempts("/api*", "/apidocs", "/api")


def test_a_path_without_the_prefix_that_a_proxy_took_away_is_matched_as_it_is() -> None:
    assert PolicyTable((), ["/ping"])["GET", "/ping", "/api"].exempt
    assert not PolicyTable((), ["/docs"])["GET", "/apidocs", "/api"].exempt


@pytest.mark.parametrize("method", ["GET", "HEAD", "get", "Head"])
def test_a_route_for_get_holds_for_head_and_for_any_case(method: str) -> None:
    reports = Route(path="/report", methods=["get"], pool="reports")
    assert "reports" == pool([reports, Route(path="*")], method)
    assert "default" == pool([reports, Route(path="*")], "POST")


def test_a_route_that_names_head_is_taken_for_it() -> None:
    routes = [Route(path="/report", methods=["GET"], pool="reports"), Route(path="*", methods=["HEAD"], pool="heads")]
    assert ["reports", "heads"] == [pool(routes, method) for method in ("GET", "HEAD")]


def test_two_routes_that_differ_in_the_last_slash_stay_two() -> None:
    routes = [Route(path="/report", pool="one"), Route(path="/report/", pool="many")]
    assert ["one", "many"] == [pool(routes, "GET", path) for path in ("/report", "/report/")]


HEALTH = ["/health", "/health/", "/healthz", "/health/live", "/healthz/ready", "/healthcheck", "/livez", "/metrics/"]
PAGES = ["/healthcare", "/healthcare/patients", "/health-records/1", "/healthy", "/metrics-of-anna", "/readyz2", "/"]


def test_by_default_health_checks_are_exempt_and_pages_that_begin_alike_are_not() -> None:
    policies = PolicyTable((), ())
    assert HEALTH == [path for path in HEALTH + PAGES if policies["GET", path].exempt]
    assert HEALTH == [path for path in HEALTH + PAGES if policies["GET", "/api" + path, "/api"].exempt]


def test_without_the_defaults_only_the_patterns_of_the_config_are_exempt() -> None:
    policies = PolicyTable((), ["/health"], defaults=False)
    assert ["/health", "/health/"] == [path for path in HEALTH + PAGES if policies["GET", path].exempt]


def test_invented_paths_and_methods_take_a_bounded_memory() -> None:
    policies = PolicyTable((), ())
    for number in range(5_000):
        policies["GET", f"/{number}", ""]
    assert len(policies) <= 4_096
    policies.clear()
    for request in (("GET", "/" + "a" * 300), ("A" * 300, "/"), ("GET", "/", "/" + "a" * 300)):
        policies[request]
    assert 0 == len(policies)
    policies["GET", "/"]
    assert 1 == len(policies)
