"""The HTTP API of ``ezthrottle serve``: its routes, the fields of requests and responses, and the stream's events."""

import json
import socket
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import httpx
from aiohttp import web

from tests.released.engine import field_names, wait_for
from testsupport.launcher import Launched
from testsupport.outbound.fake_api import API, api, closed_port
from testsupport.outbound.job_server import AS_OPERATOR, OPERATOR_KEY

__all__ = ["describe_server", "serving", "wait_until_ready"]

CLIENT_ROUTES: Final = (
    *("POST /client/jobs", "GET /client/jobs", "GET /client/jobs/{job_id}", "GET /client/jobs/{job_id}/events"),
    *("POST /client/jobs/{job_id}/cancel", "POST /client/jobs/{job_id}/retry", "GET /client/destinations"),
    *("GET /client/webhook-secret", "POST /client/webhook-secret", "PUT /client/webhook-secret"),
    *("DELETE /client/webhook-secret", "GET /openapi.json", "POST /client/release", "GET /metrics", "GET /-/queue/"),
    *("POST /client/jobs/{job_id}/settle", "POST /client/forget", "POST /client/cancel"),
    *("POST /client/statuses", "POST /client/resume"),
)
"""Routes that the OpenAPI document leaves out. Released clients, monitoring and browsers call them."""

type Handler = Callable[[web.Request], Awaitable[web.Response]]

_SERVE: Final = "from ezthrottle_provider.cli import main; main()"


@contextmanager
def serving(folder: Path) -> Iterator[httpx.Client]:
    """Run ``ezthrottle serve`` until the block ends, and yield a client for it. ``wait_until_ready`` comes next."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    options = ["--port", str(port), "--store", f"sqlite:///{folder}/server.db", "--allow-private"]
    options += ["--api-key", OPERATOR_KEY]
    with (
        Launched([sys.executable, "-c", _SERVE, "serve", *options], cwd=folder, log=folder / "server.log"),
        httpx.Client(base_url=f"http://127.0.0.1:{port}", headers=AS_OPERATOR, timeout=100) as client,
    ):
        yield client


def wait_until_ready(server: httpx.Client) -> None:
    """Wait until a server accepts requests."""

    def ready() -> bool:
        try:
            return server.get("/ready").status_code == 200
        except httpx.TransportError:
            return False

    wait_for(ready)


def describe_server(server: httpx.Client) -> dict[str, dict[str, Any]]:
    """Describe the routes of a running server, and the events of its streams."""
    wait_until_ready(server)
    routes: dict[str, Any] = {route: {} for route in CLIENT_ROUTES}
    routes |= _documented(server.get("/openapi.json").json())
    routes = {route: described for route, described in routes.items() if _exists(server, route)}
    return {"routes": routes, "events": _use(server, routes)}


def _exists(server: httpx.Client, route: str) -> bool:
    method, path = route.replace("{job_id}", "0").split()
    status = server.request(method, path).status_code
    # An unknown job is a 404 as well; an unknown path is one for every method.
    return status != 405 and (status != 404 or server.patch(path).status_code != 404)


def _documented(openapi: Mapping[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    for path, operations in openapi["paths"].items():
        for method, operation in operations.items():
            body = operation.get("requestBody", {"content": {"application/json": {"schema": {}}}})
            schema = body["content"]["application/json"]["schema"]
            fields = {"fields": sorted(schema.get("properties", ())), "required": sorted(schema.get("required", ()))}
            yield f"{method.upper()} {path}", {**fields, "responses": {}}


def _use(server: httpx.Client, routes: dict[str, dict[str, Any]]) -> dict[str, Any]:
    """Submit jobs and follow them. Adds the fields of each response to ``routes``, and returns the events."""
    events: dict[str, set[str]] = {}

    def ask(route: str, body: Any = None, *, job_id: str = "") -> dict[str, Any]:
        method, path = route.split()
        response = server.request(method, path.replace("{job_id}", job_id), json=body)
        responses = routes.get(route, {"responses": {}})["responses"]  # a route that is gone is reported as such
        known = responses.setdefault(str(response.status_code), {"fields": []})
        known["fields"] = sorted({*known["fields"], *field_names(response.json())})
        answer: dict[str, Any] = response.json()
        return answer

    def follow(method: str, path: str, body: Any = None) -> None:
        with server.stream(method, path, json=body) as response:
            name = ""
            for line in response.iter_lines():
                if line.startswith("event: "):
                    name = line[7:]
                elif line.startswith("data: "):
                    events.setdefault(name, set()).update(field_names(json.loads(line[6:])))

    with api() as destination, api() as receiver, closed_port() as closed:
        destination.always = _overloaded_at_first()
        job = _job(destination, receiver, "first")
        follow("POST", "/proxy", job)
        for number in range(5):  # an event that happens before the stream is open is not in it
            waiting_id = ask("POST /jobs", _job(destination, receiver, f"waiting-{number}"))["job_id"]
            follow("GET", f"/jobs/{waiting_id}/stream")
            if events.keys() >= {"position", "retrying"}:
                break
        job_id = ask("POST /jobs", job)["job_id"]
        ask("POST /jobs", {**job, "url": closed})
        ask("POST /jobs", {**job, "method": "not a method"})
        ask("GET /jobs/{job_id}", job_id=job_id)
        ask("GET /jobs/{job_id}", job_id="0")
        failing = {**_job(destination, receiver, "failing"), "url": closed, "max_retries": 0}
        failing_id = ask("POST /jobs", failing)["job_id"]
        follow("GET", f"/jobs/{failing_id}/stream")
        ask("GET /jobs/{job_id}", job_id=failing_id)
        inner = json.dumps({"url": destination.url})
        ask("POST /api/v1/proxy", {"method": "POST", "target_url": "/api/v1/jobs", "body": inner})
        ask("GET /health")
        ask("GET /ready")
    return {name: {"fields": sorted(fields)} for name, fields in sorted(events.items())}


def _job(destination: API, receiver: API, name: str) -> dict[str, Any]:
    return {
        "user_id": "anna",
        "url": f"{destination.url}/{name}",
        "method": "GET",
        "webhook_url": receiver.url,
        "idempotent_key": name,
    }


def _overloaded_at_first() -> Handler:
    """Answer the first request for each path with 503."""
    seen: set[str] = set()

    async def respond(request: web.Request) -> web.Response:
        status = 200 if request.path in seen else 503
        seen.add(request.path)
        return web.json_response({"rows": 42}, status=status)

    return respond
