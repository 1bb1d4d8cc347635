"""A path that servers read in different ways passes, unless it could open a closed path or escape a limit."""

import pytest

from ezthrottle_provider.gateway.detection import Kind

from .harness import LLAMA, GatewayHarness


async def test_no_spelling_escapes_a_routes_quota(harness: GatewayHarness) -> None:
    routes = [{"path": "/projects/{id}/export", "quota": "1/hour"}]
    gateway = await harness.gateway((upstream := await harness.upstream()).url, config={"routes": routes})
    assert 200 == await gateway.status("/projects/a%2Fb/export")

    paths = (
        "/projects/1/export /projects/a%2fb/%65xport /projects%2F1/export /projects%252F1/export //projects/1/export"
    )
    paths += " /projects;v/1/export /projects/1/export;a/b /projects\\1\\export //health/projects/1/export"
    paths += " /projects;v/a%2Fb//export /projects/a%252Fb/export"
    assert dict.fromkeys(paths.split(), 429) == {path: await gateway.status(path) for path in paths.split()}
    assert ["/projects/a%2Fb/export"] == [request.raw_path for request in upstream.requests]


async def test_a_path_is_exempt_only_if_each_reading_is(harness: GatewayHarness) -> None:
    gateway = await harness.gateway(
        (await harness.upstream()).url, config={"routes": [{"path": "/*", "quota": "1/hour"}]}
    )
    expected = {"/": 200, "/health%2Fa": 429, "/health;a": 429, "//health/a": 429, "/health": 200}
    assert expected == {path: await gateway.status(path) for path in expected}


async def test_a_path_of_two_limited_routes_or_with_too_many_readings_is_rejected(harness: GatewayHarness) -> None:
    routes = [{"path": "/a/{id}", "quota": "9/hour"}, {"path": "/a/{id}/b", "quota": "9/hour"}]
    gateway = await harness.gateway((await harness.upstream()).url, config={"routes": routes})
    for path in ("/a/1%2Fb", "/;%" + "25" * 40, "/;" + "a" * 5000):
        assert 400 == await gateway.status(path)


@pytest.mark.parametrize("kind", [Kind.MODEL, Kind.UNKNOWN])
async def test_no_spelling_opens_a_closed_path(harness: GatewayHarness, kind: Kind) -> None:
    upstream = await harness.upstream(probe_responses=LLAMA)
    gateway = await harness.gateway(upstream.url, kind=kind, config={"open_paths": ["/*.js"]})
    for path in ("/api%2Fpull", "//api/pull", "/api/pull;.js", "/api;a/pull", "/api\\pull", "//a/api/pull"):
        assert 403 == await gateway.status(path, method="POST"), path
    assert not upstream.requests
    assert 200 == await gateway.status("/v1/models/org%2Fname")
