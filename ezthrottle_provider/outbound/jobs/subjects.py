"""Subjects: all that a refusal of a call may be about, apart from its API key. Pure.

From the widest to the narrowest: the tenant that a header names, whose the path is (``/shops/17/...``), the model, the
recipient; where a call names none of these, its URL. Names of headers and fields are only guessed. A wrong guess costs
little: a subject only tells which other call is worth a try, and which wait once that was served (``pacing.pauses``).
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

import msgspec

from .limit_keys import limit_key

if TYPE_CHECKING:
    from ezthrottle_provider.outbound.pacing.pauses import Subject

    from .job import Job

__all__ = ["subject_of"]

_TENANTS: Final = "tenant|account|org|organi[sz]ation|workspace|realm|shop|store|team|customer|project|company|merchant"
_OF_TENANT: Final = re.compile(rf"(?:^|[-_])(?:sub)?(?:{_TENANTS}|user|behalf[-_]?of)(?:[-_]?(?:id|name|key|slug))?$")
_OWNER: Final = re.compile(rf".*?/(?:{_TENANTS})s?/[^/]+", re.IGNORECASE)
_NUMBERED: Final = re.compile(r".*?/(?!v\d|\d{4}-\d\d)[^/]*\d[^/]*(?=/)")
_IN_PATH: Final = re.compile(
    r"/(?:user|recipient|channel|chat|device|number|phone|contact|issue)s?/([^/]+)|/(\+\d{6,20}|[^/]+@[^/]+)",
    re.IGNORECASE,
)
_RECIPIENT: Final = re.compile(
    r"(?:to|recipients?|receivers?|destination|(?:to_?)?(?:phone|mobile|e_?mail)|msisdn|number|chat|channel|room|device"
    r"|user|contact|target)_?(?:ids?|number|address|token|name)?",
    re.IGNORECASE,
)
_ADDRESS: Final = re.compile(r"\+\d[\d ()-]{5,20}|[^@\s]{1,64}@[^@\s]{1,255}")
_SENDER: Final = re.compile(r"from|sender|reply|cc", re.IGNORECASE)
_LONGEST: Final = 2**20  # bytes of a body that is looked into
_DEEPEST: Final = 3
_MOST: Final = 50  # fields on each level


def subject_of(job: Job) -> Subject:
    """Return the subject of a call. Its parts are hashes with the API key, so they may be stored and shared."""
    url = urlsplit(job.url)
    fields = [*parse_qsl(url.query)[:_MOST], *_fields(job.body[: _LONGEST + 1])]
    tenants = [(name.lower(), value) for name, value in job.headers] + [(name.lower(), value) for name, value in fields]
    path = unquote(url.path)
    owner = _OWNER.match(path)
    recipients = [
        (name, value)
        for name, value in fields
        if _RECIPIENT.fullmatch(name) or (_ADDRESS.fullmatch(value) and not _SENDER.search(name))
    ]
    recipients += _IN_PATH.findall(path)
    parts = {
        "t": sorted(one for one in tenants if _OF_TENANT.search(one[0]) and one not in recipients),
        "p": owner[0] if owner else "",
        "m": [value for name, value in fields if name == "model"],
        "r": sorted(recipients),
    }
    if not any(parts.values()):  # else another URL of the same tenant would be tried, and stop all others
        numbered = _NUMBERED.match(path)
        parts |= {"p": numbered[0] if numbered else "", "u": f"{path or '/'}?{url.query}"}
    secret = hashlib.blake2b(limit_key(job.headers, job.url).encode()).digest()
    return tuple(
        kind + hashlib.blake2b(msgspec.msgpack.encode(part), key=secret, digest_size=8).hexdigest()
        for kind, part in parts.items()
        if part
    )


def _fields(body: bytes) -> list[tuple[str, str]]:
    """Return the short values of a body in JSON or of a form, each with the name that it stands under."""
    if len(body) > _LONGEST:
        return []
    try:
        return list(_flat("", msgspec.json.decode(body)))
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return parse_qsl(body.decode("utf-8", "replace"))[:_MOST]


def _flat(name: str, value: Any, depth: int = 0) -> Iterator[tuple[str, str]]:
    if isinstance(value, str | int):
        yield name, str(value)[:256]
    elif isinstance(value, list) and depth <= _DEEPEST:
        for item in value[:_MOST]:
            yield from _flat(name, item, depth + 1)
    elif isinstance(value, Mapping) and depth <= _DEEPEST:
        for inner, item in list(value.items())[:_MOST]:
            yield from _flat(name if _RECIPIENT.fullmatch(name) else inner, item, depth + 1)
