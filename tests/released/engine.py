"""The outbound engine from outside: job fields, request headers, returned objects, failure reasons and metrics."""

import annotationlib
import asyncio
import importlib.resources
import json
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import is_dataclass
from importlib.resources.abc import Traversable
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final

from aiohttp import web

from tests.released.names import describe_class, identifiers_in
from testsupport.outbound.fake_api import API, Call, api, closed_port

__all__ = ["describe_engine", "field_names", "wait_for"]

SECRET: Final = "a secret of webhooks"
NEVER_MS: Final = 4_000_000_000_000
NOT_CALLED: Final = "http://127.0.0.1/"  # only for jobs of an idle engine

JOB_FIELDS: Final[Mapping[str, Any]] = MappingProxyType(
    {
        "method": "PUT",
        "headers": {"X-Mine": "1"},
        "body": {"amount": 5},
        "user_id": "anna",
        "tier": "pro",
        "priority": 9,
        "metadata": {"order": 17},
        "webhook_url": NOT_CALLED,
        "webhooks": [{"url": NOT_CALLED, "has_quorum_vote": True, "regions": ["fra"]}],
        "webhook_quorum": 1,
        "max_retries": 3,
        "retry_policy": {"max_retries": -1, "retry_codes": [503], "max_reroutes": 1, "reroute_codes": [502]},
        "idempotent_key": "order-17",
        "idempotent_strategy": "hash",
        "execute_before": NEVER_MS,
        "retry_at": NEVER_MS,
        "timeout_ms": 2_000,
        "regions": ["fra", "iad"],
        "region_policy": "strict",
        "execution_mode": "race",
        "fallback_job": {"url": NOT_CALLED, "trigger": {"type": "on_timeout", "timeout_ms": 2_000}},
        "on_success": {"url": NOT_CALLED},
        "on_failure": {"url": NOT_CALLED},
        "on_failure_timeout_ms": 60_000,
        "cost": {"tokens": 1_200},
        "order_key": "order-17",
        "order_stops": True,
        "webhook_headers": {"X-Token": "1"},
    }
)
"""Every field of a job but ``url``, with a valid value."""

NEEDS: Final = MappingProxyType({"order_stops": "order_key", "webhook_headers": "webhook_url"})
"""Fields that are only valid together with another one."""

FAILURES: Final[Mapping[str, Mapping[str, Any]]] = MappingProxyType(
    {
        "each try is answered with 500": {"path": "/500"},
        "the connection breaks during a POST": {"path": "/broken", "method": "POST"},
        "the connection breaks during a GET": {"path": "/broken"},
        "the response is not HTTP": {"path": "/garbage"},
        "the response is too large": {"path": "/large"},
        "the response is too late": {"path": "/slow", "timeout_ms": 50},
        "redirects do not end": {"path": "/loop"},
        "the deadline has passed": {"path": "/", "execute_before": 1},
        "no route is in the region": {"path": "/", "regions": ["nowhere"], "region_policy": "strict"},
    }
)
"""Jobs that fail, by their cause."""

RARE_REASONS: Final = (
    *("route_withdrawn", "address_refused", "superseded", "timed_out", "receiver_gone", "unreadable"),
    *("engine_error", "invalid_url", "over_budget", "judged_failed", "receiver_paused", "credentials_failed"),
)
"""Reasons that are too slow to provoke here. The source of the package must give them out."""

PACE_HEADERS: Final[Mapping[str, Mapping[str, str]]] = MappingProxyType(
    {
        "x-ezthrottle-rps": {"X-EZTHROTTLE-RPS": "1001"},
        "x-aqueduct-rps": {"X-Aqueduct-RPS": "1002"},
        "x-aquifer-rps": {"X-Aquifer-RPS": "1003"},
        "ratelimit": {"RateLimit": '"a";r=1004;t=1'},
        "ratelimit-remaining": {"RateLimit-Remaining": "1005", "RateLimit-Reset": "1"},
        "x-ratelimit-remaining": {"X-RateLimit-Remaining": "1006", "X-RateLimit-Reset": "1"},
        "x-ratelimit-remaining-requests": {
            "X-RateLimit-Remaining-Requests": "1007",
            "X-RateLimit-Reset-Requests": "1s",
        },
        "anthropic-ratelimit-requests-remaining": {
            "anthropic-ratelimit-requests-remaining": "1008",
            "anthropic-ratelimit-requests-reset": "1s",
        },
    }
)
"""Response headers that set the pace, each to another number."""


def describe_engine(folder: Path) -> dict[str, dict[str, Any]]:
    """Run an engine with a store in ``folder`` against an API and a webhook receiver on loopback."""
    from ezthrottle_provider import EZThrottle

    with (
        api() as destination,
        api() as receiver,
        EZThrottle(
            store=f"sqlite:///{folder}/engine.db",
            allow_private=True,
            rps=1_000,
            webhook_secret=SECRET,
            tell_destinations=True,
            deny_hosts=["localhost"],
            destinations={"127.0.0.1": {"routes": [{"name": "direct"}]}},
        ) as client,
    ):
        destination.always = _respond
        reasons = _reasons(client, destination)
        job: dict[str, Any] = {"url": destination.url, "method": "POST", "body": {"a": 1}, "idempotent_key": "one"}
        job_id = client.queue_request(webhook_url=receiver.url, **job)["job_id"]
        result = client.wait(job_id, timeout=100)
        wait_for(lambda: receiver.calls)
        request = next(call for call in destination.calls if call.method == "POST" and call.body)
        webhook = receiver.calls[0]
        objects = {
            "EZThrottle.wait": result,
            "EZThrottle.list, an item": client.list()[0],
            "EZThrottle.events, an item": next(iter(client.events(job_id))),
            "EZThrottle.destinations, an item": client.destinations()[0],
            "receive_webhook": _delivery(webhook),
        }
        if hasattr(client, "receiver"):  # the first two releases have no events
            objects["EZThrottle.receiver"] = client.receiver(receiver.url)
        return {
            "jobs": {
                "submit_job": {"fields": _accepted_fields(folder)},
                "submit_job, returned": {"fields": sorted(client.submit_job(**job))},
            },
            "reasons": reasons,
            "objects": {name: describe_class(type(found)) for name, found in objects.items()},
            "headers": {
                "outbound request": {"headers": _own_headers(request)},
                "webhook": {"headers": _own_headers(webhook), "fields": field_names(json.loads(webhook.body))},
                "response to an outbound request": {"headers": _respected_headers(client, destination)},
            },
            "metrics": _metrics(client),
        }


def wait_for(condition: Callable[[], object]) -> None:
    """Wait until a condition holds. The limit is for a busy machine."""
    give_up_at = time.monotonic() + 100
    while not condition():
        assert time.monotonic() < give_up_at, "it did not happen"
        time.sleep(0.01)


def field_names(document: Any, prefix: str = "") -> list[str]:
    """Return the names in a JSON document with their parents: ``response.status_code``.

    Names inside ``headers`` are left out: they depend on the server that responded.
    """
    if not isinstance(document, Mapping) or prefix.endswith("headers."):
        return []
    inner = [name for parent in document for name in field_names(document[parent], f"{prefix}{parent}.")]
    return sorted([*(prefix + name for name in document), *inner])


async def _respond(request: web.Request) -> web.StreamResponse:
    path = request.path
    if path == "/500":
        return web.Response(status=500)
    if path == "/loop":
        return web.Response(status=302, headers={"Location": "/loop"})
    if path == "/large":
        return web.Response(body=bytes(11 * 1024 * 1024))
    if path == "/later":
        return web.Response(status=503, headers={"Retry-After": "3600"})
    if path == "/slow":
        await asyncio.sleep(0.5)
    if path in ("/broken", "/garbage"):
        assert request.transport is not None
        if path == "/garbage":
            request.transport.write(b"this is not HTTP\r\n\r\n")
        request.transport.close()
    return web.json_response({}, headers=PACE_HEADERS.get(path.strip("/"), {}))


def _reasons(client: Any, destination: API) -> dict[str, Any]:
    """Let jobs fail, and return the reasons with their causes."""
    source = "".join(_sources(importlib.resources.files("ezthrottle_provider")))
    reasons: dict[str, Any] = {reason: {} for reason in RARE_REASONS if f'"{reason}"' in source}
    with closed_port() as closed:
        jobs: dict[str, dict[str, Any]] = {
            "the connection is refused": {"url": closed},
            "the host is denied": {"url": destination.url.replace("127.0.0.1", "localhost")},
            "the job is cancelled": {"url": destination.url, "retry_at": NEVER_MS},
        }
        for cause, failing in FAILURES.items():
            fields = {name: value for name, value in failing.items() if name != "path"}
            jobs[cause] = {"url": destination.url + failing["path"], **fields}
        ids = {cause: client.submit_job(max_retries=0, **job)["job_id"] for cause, job in jobs.items()}
        client.cancel(ids["the job is cancelled"])
        for cause, job_id in ids.items():
            reasons.setdefault(client.wait(job_id, timeout=100).reason, {"causes": []})["causes"].append(cause)
    return reasons


def _sources(folder: Traversable) -> Iterator[str]:
    """Yield, in quotes, the strings given out by the modules that name one of ``RARE_REASONS``."""
    for entry in folder.iterdir():
        if entry.is_dir():
            yield from _sources(entry)
        elif entry.name.endswith(".py"):
            source = entry.read_text(encoding="utf-8")
            if any(f'"{reason}"' in source for reason in RARE_REASONS):
                yield from map(json.dumps, identifiers_in(source))


def _delivery(webhook: Call) -> Any:
    """Read a webhook in a Flask request."""
    from flask import Flask

    from flask_ezthrottle.webhooks import receive_webhook

    with Flask("surface").test_request_context(method="POST", headers=dict(webhook.headers), data=webhook.body):
        return receive_webhook(secret=SECRET)


def _own_headers(call: Call) -> list[str]:
    """Return the headers that an HTTP client does not send by itself."""
    return sorted(name for name in map(str.lower, call.headers) if name.startswith(("x-", "webhook-", "idempotency-")))


def _respected_headers(client: Any, destination: API) -> list[str]:
    """Return the response headers that change the pace, or delay the next try."""

    def pace() -> float:
        rps: float = next(one.rps for one in client.destinations() if one.destination == destination.url)
        return rps

    respected = []
    for name in PACE_HEADERS:
        before = pace()
        client.queue_and_wait(f"{destination.url}/{name}", timeout=100)
        if pace() != before:
            respected.append(name)
    job_id = client.submit_job(url=f"{destination.url}/later")["job_id"]
    wait_for(lambda: client.status(job_id).tries)
    if client.status(job_id).next_at / 1_000 - time.time() > 3_000:
        respected.append("retry-after")
    client.cancel(job_id)
    return sorted(respected)


def _accepted_fields(folder: Path) -> list[str]:
    from ezthrottle_provider import EZThrottle

    accepted = ["url"]
    with EZThrottle(store=f"sqlite:///{folder}/idle.db", idle=True) as client:
        for name in JOB_FIELDS:
            try:
                client.submit_job(url=NOT_CALLED, **{one: JOB_FIELDS[one] for one in (name, NEEDS.get(name, name))})
            except ValueError:  # a JobError is one
                continue
            accepted.append(name)
    return sorted(accepted)


def _metrics(client: Any) -> dict[str, Any]:
    """Return the labels of each metric, after one event of each kind."""
    from ezthrottle_provider import Provider, instrumentation
    from ezthrottle_provider.metrics import PrometheusHook
    from ezthrottle_provider.outbound.metrics import OutboundCollector

    provider = Provider()
    hook = PrometheusHook(snapshot=provider.snapshot)
    samples = {"str": "a", "float": 1.0, "int": 1, "bool": True, "int | None": 1}
    samples |= {"WaitCause": "turn", "tuple[Wait, ...]": ()}
    for name in instrumentation.__all__:
        event = getattr(instrumentation, name)
        classes = reversed(event.__mro__) if is_dataclass(event) else ()
        hints = [annotationlib.get_annotations(one, format=annotationlib.Format.STRING) for one in classes]
        fields = {field: kind for hint in hints for field, kind in hint.items()}
        if "at" in fields and all(kind in samples for kind in fields.values()):
            hook(event(**{field: samples[kind] for field, kind in fields.items()}))
    labels: dict[str, set[str]] = {}
    for metric in (*hook.registry.collect(), *OutboundCollector(client).collect()):
        for sample in metric.samples:
            if not sample.name.endswith("_created"):
                labels.setdefault(sample.name, set()).update(sample.labels)
    return {name: {"labels": sorted(found)} for name, found in sorted(labels.items())}
