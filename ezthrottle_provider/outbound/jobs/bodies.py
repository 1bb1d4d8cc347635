"""Bodies of answers as text: decoded by the charset that the destination names, and only if no byte is lost by it."""

from __future__ import annotations

import codecs
import json
from base64 import b64decode, b64encode
from typing import Any, Final

__all__ = ["BASE64", "bytes_of", "charset_of", "json_of", "packed"]

BASE64: Final = "base64"
"""The ``body_encoding`` of a body that is not text."""

_UTF_8: Final = "utf-8"
# Codecs of Python for which a stranger's header must not ask: they fail, warn, or take hours for a body of 10 MB.
_NO_CHARSETS: Final = frozenset({"idna", "punycode", "undefined", "unicode_escape", "raw_unicode_escape"})


def charset_of(content_type: str) -> str:
    """Return the charset in a ``Content-Type``; UTF-8 if it names none, or one that is unknown."""
    named = content_type.lower().partition("charset=")[2].partition(";")[0].strip(" \"'")
    try:
        found = codecs.lookup(named or _UTF_8).name.replace("-", "_")
        "".encode(found)  # some codecs make something else than text
    except (LookupError, ValueError):  # the latter for what can be no name at all
        return _UTF_8
    return _UTF_8 if found in _NO_CHARSETS or found == "utf_8" else found


def packed(content: bytes, content_type: str) -> dict[str, str]:
    """Return a body for JSON: ``body`` holds its text, or base64 if ``body_encoding`` says so."""
    if not content:
        return {"body": ""}
    charset = charset_of(content_type)
    try:
        text = content.decode(charset)
        same = charset == _UTF_8 or text.encode(charset) == content
        if same and "\0" not in text:
            return {"body": text}
    except ValueError:
        pass
    return {"body": b64encode(content).decode(), "body_encoding": BASE64}


def bytes_of(body: str, encoding: str, content_type: str) -> bytes:
    """Return the bytes that were ``packed``. Raises ``ValueError`` for a body that was not."""
    return b64decode(body, validate=True) if encoding == BASE64 else body.encode(charset_of(content_type))


def json_of(body: bytes | str) -> Any:
    """Read a body as HTTP clients do: also with a byte-order mark, in UTF-16, or with NaN. Raises ``ValueError``."""
    try:
        return json.loads(body.removeprefix("\ufeff") if isinstance(body, str) else body)
    except RecursionError:
        raise ValueError("the JSON in the body is nested too deeply") from None
