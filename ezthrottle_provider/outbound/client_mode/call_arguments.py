"""Checks what an application says about a call and its response, so that no wrong value reaches the pacer."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from math import inf
from numbers import Real
from typing import Any
from uuid import UUID

Headers = Mapping[str, Any] | Iterable[tuple[str, Any]] | None
Body = bytes | bytearray | memoryview | str | None
UserId = str | int | UUID | None


def user_id_of(user: UserId | Callable[[Any], UserId], request: object = None) -> str:
    """Return the user of a request as text, given an id or a function of the request. It is empty if there is none."""
    found = user(request) if callable(user) else user
    return "" if found is None else str(found)


def header_pairs(headers: Headers) -> list[tuple[str, str]]:
    """Return headers as pairs of strings. SDKs have them as mappings or pairs, with bytes, numbers or lists."""
    if headers is None:
        return []
    try:
        items = headers.items() if hasattr(headers, "items") else headers
        return [(_text_of(name), _text_of(value)) for name, value in items]
    except (TypeError, ValueError):
        raise TypeError(f"headers must be a mapping, or pairs of name and value, not {_kind(headers)}") from None


def body_bytes(body: Body) -> bytes:
    """Return a body as bytes. Raises ``TypeError``."""
    if isinstance(body, str):
        return body.encode(errors="replace")
    if isinstance(body, bytes | bytearray | memoryview | None):
        return bytes(body or b"")
    raise TypeError(f"body must be bytes, a string or None, not {_kind(body)}")


def checked_text(name: str, value: object) -> str:
    """Return an argument that must be a string. Raises ``TypeError``."""
    if not isinstance(value, str):
        raise TypeError(f"{name} must be a string, not {_kind(value)}")
    return value


def checked_status(status: object) -> int:
    """Return the status of a response. Raises ``TypeError``."""
    if not isinstance(status, int):
        raise TypeError(f"status must be a number such as 200, not {_kind(status)}")
    return status


def check_amounts(name: str, amounts: object) -> None:
    """Check a cost or a usage. Raises ``ValueError``."""
    if not isinstance(amounts, Mapping) or not all(map(_is_amount, amounts.items())):
        raise ValueError(f'{name} must map each unit to a number that is 0 or more, as in {{"tokens": 1200}}')


def _is_amount(item: tuple[object, object]) -> bool:
    unit, units = item
    return isinstance(unit, str) and isinstance(units, Real) and 0 <= float(units) < inf


def _text_of(value: object) -> str:
    if isinstance(value, list | tuple):
        return ", ".join(map(_text_of, value))
    return value.decode("latin-1") if isinstance(value, bytes) else str(value)


def _kind(value: object) -> str:
    # The value itself may hold a secret.
    return type(value).__name__
