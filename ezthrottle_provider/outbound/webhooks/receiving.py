"""Receivers: the other end of a webhook. The integrations read a request with it, each in its framework's habits."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from ezthrottle_provider.errors import SignatureError
from ezthrottle_provider.outbound.jobs.bodies import bytes_of, charset_of, json_of

from .signatures import SIGNATURE_HEADER, Headers, signed_id, try_verify_with_secrets

__all__ = ["Delivery", "Headers", "receive"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Delivery:
    """A job's result as a webhook brings it.

    It may come more than once: then it has the same ``delivery_id``. ``ok``: the call was made and its answer is no
    error. ``status_code`` is 0 when there was no answer, and ``reason`` says why. ``body`` is the text of ``content``;
    ``repeated_headers`` has the single values of headers that the answer had more than once, such as Set-Cookie.
    """

    job_id: str
    idempotent_key: str
    ok: bool
    status_code: int
    headers: Mapping[str, str]
    body: str = field(repr=False)
    metadata: Mapping[str, Any]
    reason: str = ""
    content: bytes = field(default=b"", repr=False)
    repeated_headers: Mapping[str, Sequence[str]] = field(default_factory=dict)
    delivery_id: str = ""

    def json(self) -> Any:
        """The body as JSON. Raises ``ValueError`` when it is not JSON."""
        return json_of(self.body)


def receive(headers: Headers, body: bytes, secret: str | Sequence[str]) -> Delivery:
    """Return what a webhook delivers, if it is signed with the secret, or with one of them.

    Raises ``SignatureError``.
    """
    secrets = (secret,) if isinstance(secret, str) else secret
    valid, reason = try_verify_with_secrets(body, headers.get(SIGNATURE_HEADER) or "", secrets)
    if not valid:
        raise SignatureError(reason)
    try:
        return _delivery(msgspec.json.decode(body), signed_id(headers, body, secrets))
    except (AttributeError, KeyError, TypeError, ValueError):
        raise SignatureError("not_a_delivery") from None


def _delivery(payload: Mapping[str, Any], delivery_id: str) -> Delivery:
    """Read a result in full, or the shorter form for jobs that came through ``POST /jobs`` of a server."""
    response = payload.get("response")
    if response is None:
        response = {**payload, "status_code": payload.get("response_status", 0)}
        response["headers"] = payload.get("response_headers", {})
    headers, status, body = response["headers"], response["status_code"], response.get("body", "")
    kind = next((value for name, value in headers.items() if name.lower() == "content-type"), "")
    content = bytes_of(body, response.get("body_encoding", ""), kind)
    return Delivery(
        job_id=payload["job_id"],
        idempotent_key=payload.get("idempotent_key", payload["job_id"]),
        ok=payload["status"] in ("success", "completed") and 0 < status < 400,
        status_code=status,
        headers=headers,
        body=content.decode(charset_of(kind), "replace"),
        metadata=payload.get("metadata", {}),
        reason=payload.get("reason", ""),
        content=content,
        repeated_headers=response.get("repeated_headers", {}),
        delivery_id=delivery_id,
    )
