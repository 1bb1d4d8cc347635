"""Error bodies: the codes, the messages and the wait that an answer states, read where APIs put them. Pure.

An answer may quote any text, an error code too: that of a model, of a log, of somebody's own data. So a word counts
only as the value of a field that APIs have for it: ``error.code`` (OpenAI), ``errors[].extensions.code`` (Shopify),
``error.details[].reason`` (Google), ``[].errorCode`` (Salesforce), ``__type`` or ``<Error><Code>`` (AWS), and so on.
"""

from __future__ import annotations

import re
from typing import Any, Final, NamedTuple

import msgspec

__all__ = ["ErrorBody", "read_error", "read_error_of_served"]

_LONGEST: Final = 65_536  # bytes; an error is short
_MOST: Final = 20  # errors in a list
_DEEPEST: Final = 5
_BEFORE: Final = b"\xef\xbb\xbf \t\r\n"  # a byte-order mark, and white space
_CODES: Final = ("code", "type", "__type", "reason", "status", "errorCode", "error_code")
_MESSAGES: Final = ("message", "title", "detail", "error_message")
_WAITS: Final = ("retryDelay", "retry_after", "retry_in_seconds")
_ERRORS: Final = ("error", "errors", "error_code", "error_message")
_INNER: Final = (*_ERRORS, "details", "extensions", "parameters")
_XML_CODE: Final = re.compile(rb"<Error>\s*(?:<Type>\w*</Type>\s*)?<Code>([\w.]+)</Code>")


class ErrorBody(NamedTuple):
    """What an error says. ``waits``: how long to wait, as it is written."""

    codes: list[str]
    messages: list[str]
    waits: list[str]


def read_error(body: bytes) -> ErrorBody:
    """Read the body of an answer that is an error by its status. Of a text, all of it is the message."""
    found = ErrorBody([], [], [])
    start = body[:_LONGEST].lstrip(_BEFORE)
    try:
        _collect(msgspec.json.decode(start), found)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        found.codes.extend(code.decode() for code in _XML_CODE.findall(start)[:_MOST])
        found.messages.append(start.decode("utf-8", "replace"))
    return found


def read_error_of_served(body: bytes) -> ErrorBody | None:
    """Read the error in an answer whose status is a success; None: it was served, as nearly all are.

    Some APIs refuse in this way: then ``error`` or ``errors`` stands at the top, and no result beside it.
    """
    if len(body) > _LONGEST or b'"error' not in body or not body.lstrip(_BEFORE).startswith(b"{"):
        return None
    try:
        answer = msgspec.json.decode(body.lstrip(_BEFORE))
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
    errors = [answer[name] for name in _ERRORS if answer.get(name)]
    data = answer.get("data")
    if isinstance(data, dict):  # of GraphQL, with null for each part that failed
        data = [part for part in data.values() if part is not None]
    if not errors or data or answer.get("id"):
        return None
    found = ErrorBody([], [], [])
    _collect(errors, found)
    found.waits.extend(_texts(answer, _WAITS))
    return found


def _collect(error: Any, found: ErrorBody, depth: int = 0) -> None:
    """Add what an error says, and what the errors in it say."""
    if isinstance(error, str):
        found.codes.append(error)
        found.messages.append(error)
    elif isinstance(error, list) and depth < _DEEPEST:
        for one in error[:_MOST]:
            _collect(one, found, depth + 1)
    elif isinstance(error, dict) and depth < _DEEPEST:
        found.codes.extend(_texts(error, _CODES))
        if isinstance(error.get("code"), int) and isinstance(error.get("type"), str):  # alone, it could mean anything
            found.codes.append(f"{error['type']} {error['code']}")
        found.messages.extend(_texts(error, _MESSAGES))
        found.waits.extend(_texts(error, _WAITS))
        for name in _INNER:
            if name in error:
                _collect(error[name], found, depth + 1)


def _texts(error: dict[str, Any], names: tuple[str, ...]) -> list[str]:
    return [str(error[name]) for name in names if isinstance(error.get(name), str | int | float)]
