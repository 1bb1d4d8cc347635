"""Path patterns match the path that the app's router sees, however it is written."""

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
def test_pattern_matches_under_any_mount_prefix(
    prefix: str, pattern: str, matching: list[str], others: list[str]
) -> None:
    assert matching == [path for path in matching + others if exempts(pattern, path, prefix)]


@pytest.mark.parametrize("pattern", ["/api/ping", "/api/*", "/api/v1/ping", "/api/*/ping"])
def test_pattern_that_includes_the_prefix_matches(pattern: str) -> None:
    prefix = "/api" if pattern == "/api/ping" else "/api/v1"
    assert exempts(pattern, "/ping", prefix)
    assert not exempts(pattern, "/ping")


def test_a_pattern_that_only_looks_like_the_prefix_does_not_match_everything() -> None:
    assert not exempts("/api*", "/ping", "/api")
    assert exempts("/api*", "/apidocs", "/api")


def test_path_whose_prefix_a_proxy_stripped_is_matched_unchanged() -> None:
    assert PolicyTable((), ["/ping"])["GET", "/ping", "/api"].exempt
    assert not PolicyTable((), ["/docs"])["GET", "/apidocs", "/api"].exempt


@pytest.mark.parametrize("method", ["GET", "HEAD", "get", "Head"])
def test_get_route_matches_head_and_methods_in_any_case(method: str) -> None:
    reports = Route(path="/report", methods=["get"], pool="reports")
    assert "reports" == pool([reports, Route(path="*")], method)
    assert "default" == pool([reports, Route(path="*")], "POST")


def test_head_route_takes_precedence_over_get_route() -> None:
    routes = [Route(path="/report", methods=["GET"], pool="reports"), Route(path="*", methods=["HEAD"], pool="heads")]
    assert ["reports", "heads"] == [pool(routes, method) for method in ("GET", "HEAD")]


def test_later_route_for_get_and_head_does_not_take_head_from_an_earlier_one_for_get() -> None:
    reports = Route(path="/report", methods=["GET"], pool="reports")
    reads = Route(path="*", methods=["GET", "HEAD"], pool="reads")
    assert ["reports", "reports"] == [pool([reports, reads], method) for method in ("GET", "HEAD")]


def test_routes_that_differ_in_a_trailing_slash_are_distinct() -> None:
    routes = [Route(path="/report", pool="one"), Route(path="/report/", pool="many")]
    assert ["one", "many"] == [pool(routes, "GET", path) for path in ("/report", "/report/")]


HEALTH = ["/health", "/health/", "/healthz", "/health/live", "/healthz/ready", "/healthcheck", "/livez", "/metrics/"]
PAGES = ["/healthcare", "/healthcare/patients", "/health-records/1", "/healthy", "/metrics-of-anna", "/readyz2", "/"]


def test_health_checks_are_exempt_by_default_and_similar_paths_are_not() -> None:
    policies = PolicyTable((), ())
    assert HEALTH == [path for path in HEALTH + PAGES if policies["GET", path].may_bypass]
    assert HEALTH == [path for path in HEALTH + PAGES if policies["GET", "/api" + path, "/api"].may_bypass]


def test_without_the_defaults_only_the_patterns_of_the_config_are_exempt() -> None:
    policies = PolicyTable((), ["/health"], defaults=False)
    assert ["/health", "/health/"] == [path for path in HEALTH + PAGES if policies["GET", path].exempt]


def test_policy_cache_is_bounded_for_random_paths_and_methods() -> None:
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
