"""Builds requests to the job server, and reads its responses."""

import json
from collections.abc import Iterator
from typing import Any

import httpx

from testsupport.helpers import until
from testsupport.outbound.fake_api import API


def job(destination: API, receiver: API, key: str = "one", **more: Any) -> dict[str, Any]:
    return {
        "user_id": "u1",
        "url": f"{destination.url}/work",
        "method": "POST",
        "webhook_url": f"{receiver.url}/hook",
        "idempotent_key": key,
        **more,
    }


def wait_for_result(server: httpx.Client, job_id: str) -> dict[str, Any]:
    until(lambda: server.get(f"/jobs/{job_id}").json()["status"] in ("completed", "failed"))
    return dict(server.get(f"/jobs/{job_id}").json())


def events(response: httpx.Response) -> Iterator[tuple[str, dict[str, Any]]]:
    name = ""
    for line in response.iter_lines():
        if line.startswith("event: "):
            name = line[7:]
        elif line.startswith("data: "):
            yield name, json.loads(line[6:])


def forward(server: httpx.Client, path: str, method: str = "POST", body: Any = None) -> httpx.Response:
    envelope = {
        "scope": "customer",
        "metric_name": "",
        "target_url": f"https://ezthrottle.fly.dev{path}",
        "method": method,
        "headers": {},
        "body": json.dumps(body) if body is not None else "",
    }
    return server.post("/api/v1/proxy", json=envelope)


def unwrap(response: httpx.Response) -> tuple[int, Any]:
    assert 200 == response.status_code, response.text
    payload = response.json()
    assert "allowed" == payload["status"], payload
    forwarded = payload["forwarded_response"]
    assert all(isinstance(value, str) for value in forwarded["headers"].values())
    return forwarded["status_code"], json.loads(forwarded["body"])
