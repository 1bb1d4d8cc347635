"""Limit keys: which calls share a limit, found in the request. Calls with the same one share a pace.

An API key stands in a header, the query or the path. Some change with each request although the caller does not: of a
request that is signed (AWS Signature Version 4, OAuth 1) only the name of the key counts, and not the signature.

Many APIs limit a key for each model, path or method apart. The table of APIs says which, or ``limits_per``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final
from urllib.parse import SplitResult, parse_qsl, urlsplit

import msgspec

from ezthrottle_provider.outbound.http.urls import origin_of

from .apis import Apis, known_apis

__all__ = ["limit_key", "shared_limit"]

_HEADERS: Final = frozenset(
    """
    authorization x-api-key api-key apikey x-apikey x-goog-api-key private-token x-auth-token x-access-token x-auth-key
    x-shopify-access-token x-amz-access-token x-rapidapi-key ocp-apim-subscription-key x-api-token x-token
    x-subscription-token x-app-token dd-api-key
    """.split()
)
_QUERY: Final = frozenset("key api_key apikey api-key access_token x-amz-credential subscription-key appid".split())
_CREDENTIAL: Final = re.compile(r"[A-Za-z0-9._~/+=-]{16,}")  # and not the key of a record
_SIGNED: Final = re.compile(r"AWS4-[A-Z0-9-]+ .*?Credential=([^/,\s]+)", re.IGNORECASE)
_OAUTH: Final = re.compile(r'(oauth_consumer_key|oauth_token)="([^"]*)"')

_ID: Final = re.compile(r"(?=[^/]*\d)(?:\d+|[0-9a-fA-F-]{8,}|[\w.=~-]{20,})(?=/|$)|(?<=/)[^/]*(?:@|%40)[^/]*")
_SEPARATOR: Final = "\x1f"
_LONGEST_FORM: Final = 65_536
_read_body: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def shared_limit(
    method: str,
    url: str,
    headers: Iterable[tuple[str, str]],
    body: bytes,
    limits_per: Sequence[str] = (),
    apis: Apis | None = None,
) -> str:
    """Return what the calls that share a limit have in common; empty: no key. It holds a secret."""
    apis, headers = apis or known_apis(), tuple(headers)
    key = limit_key(headers, url, apis)
    row = apis.at(origin_of(url))
    if not (limits_per or row.limits_per or row.parts):
        return key
    address = urlsplit(url)
    matches = (re.match(pattern, f"{method} {address.path}") for pattern in (() if limits_per else row.parts))
    part = next((found[1] for found in matches if found), None)
    if part is None:
        words = (_word(kind, method, address, headers, body, row.ids) for kind in limits_per or row.limits_per)
        part = " ".join(words).strip()
    return f"{key}{_SEPARATOR}{part}" if part and (key or limits_per) else key


def _word(
    kind: str, method: str, url: SplitResult, headers: Sequence[tuple[str, str]], body: bytes, ids: Sequence[str]
) -> str:
    """Return what a call has for one word of ``limits_per``."""
    where, _, name = ("field:model" if kind == "model" else kind).partition(":")
    if where == "header":
        return next((value for given, value in headers if given.lower() == name.lower()), "")
    if where == "field":
        return _field(name, body) or dict(parse_qsl(url.query)).get(name, "")
    if where == "method":
        return method
    path = url.path
    for pattern in ids:
        path = re.sub(pattern, _without_group, path)
    return _ID.sub("*", path)


def _without_group(found: re.Match[str]) -> str:
    return found.string[found.start() : found.start(1)] + "*" + found.string[found.end(1) : found.end()]


def _field(name: str, body: bytes) -> str:
    """Return a text or a number at the top of a body in JSON, or in a form."""
    try:
        return bytes(_read_body(body).get(name, b"")).decode().strip('"')
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return dict(parse_qsl(body[:_LONGEST_FORM].decode("utf-8", "replace"))).get(name, "")


def limit_key(headers: Iterable[tuple[str, str]], url: str, apis: Apis | None = None) -> str:
    """Return the key that a call presents; empty: none. It is a secret."""
    for name, value in headers:
        if name.lower() in _HEADERS:
            return _lasting(value)
    before, mark, query = url.partition("?")
    if mark:
        for name, value in parse_qsl(query.partition("#")[0]):
            if name.lower() in _QUERY and _CREDENTIAL.fullmatch(value):
                return value.partition("/")[0] if name.lower() == "x-amz-credential" else value
    return (apis or known_apis()).key_in(before[before.find("/", len("https://")) :])


def _lasting(value: str) -> str:
    """Return the part of a credential that is the same in each request."""
    signed = _SIGNED.match(value)
    if signed is not None:
        return signed[1]
    if value[:6].lower() == "oauth ":
        return " ".join(part[1] for part in sorted(_OAUTH.findall(value))) or value
    return value
