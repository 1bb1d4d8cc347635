"""The notation of path patterns, and whether one pattern matches all or any paths of another."""

from __future__ import annotations

import re
from collections.abc import Collection
from fnmatch import translate
from typing import Final
from urllib.parse import unquote

_HEALTH_PATHS: Final = ("health", "healthz", "healthcheck", "health-check", "health_check")
DEFAULT_EXEMPT: Final = (
    *(f"/{name}{suffix}" for name in _HEALTH_PATHS for suffix in ("", "/*")),
    *("/livez", "/readyz", "/ready", "/metrics", "/-/*"),
)
"""Whole segments only: ``/healthcare`` and ``/health-records`` are ordinary endpoints."""

SEGMENT: Final = "\x01"
"""Marks a placeholder in a glob. No real pattern contains it."""

_PLACEHOLDER: Final = re.compile(r"\{\w+(?::\w+)?\}|<(?:\w+(?:\([^()]*\))?:)?\w+>|(?<=/):\w+(?=/|$)")
_WILDCARD: Final = re.compile(r"[*?]|\[.*\]")
# This stands for the text of a wildcard. Only a ``*`` matches it.
_ANY_TEXT: Final = "\x02"
_MARKS: Final = ("*", SEGMENT)


def glob_of(pattern: str) -> str:
    """Return a pattern with single slashes, and with ``SEGMENT`` or ``*`` for each placeholder."""
    glob = _PLACEHOLDER.sub(_replace_placeholder, pattern.strip())
    return re.sub("//+", "/", glob) or "/"


def _replace_placeholder(placeholder: re.Match[str]) -> str:
    text = placeholder[0]
    spans_segments = text.startswith("<path:") or text.endswith(":path}")
    return "*" if spans_segments else SEGMENT


class PathSet:
    """The paths of a pattern. A trailing slash is ignored, unless ``configured`` has the pattern in both forms."""

    def __init__(self, pattern: str, configured: Collection[str] = ()) -> None:
        glob = glob_of(pattern)
        self._glob = glob
        # The example is the most general path: what matches it matches all others.
        self._example = _WILDCARD.sub(_ANY_TEXT, glob)

        forms = [glob]
        other_form = glob[:-1] if glob.endswith("/") else glob + "/"
        if other_form not in configured:
            forms.append(other_form)
        regex = "|".join(translate(form) for form in forms)
        self._regex = re.compile(regex.replace(SEGMENT, f"[^/{_ANY_TEXT}]+"))

    def covers(self, other: PathSet) -> bool:
        """Return whether this pattern matches every path of another. If that is uncertain, return False."""
        if self._glob in ("/*", other._glob):
            return True
        if self._regex.match(other._example) is None:
            return False

        # A ``?`` or ``[...]`` may have matched a mark, which stands for more than one character.
        counts_characters = "?" in self._glob or "[" in self._glob
        has_marks = SEGMENT in other._example or _ANY_TEXT in other._example
        return not (counts_characters and has_marks)


def may_overlap(glob: str, other: str) -> bool:
    """Return whether a path may match two results of ``glob_of``. If that is uncertain, return True."""
    first, second = (_WILDCARD.sub("*", unquote(one)).rstrip("/") + "/" for one in (glob, other))

    # This walks through both. A wildcard may end at any time, or take the other's next character.
    pending = [(0, 0)]
    seen = set(pending)
    while pending:
        i, j = pending.pop()
        mine, theirs = first[i : i + 1], second[j : j + 1]
        # "/files/*" also matches "/files/".
        if {first[i:], second[j:]} <= {"", "*/"}:
            return True

        steps = set()
        if mine in _MARKS or _takes(theirs, mine):
            steps.add((i + 1, j))
        if theirs in _MARKS or _takes(mine, theirs):
            steps.add((i, j + 1))
        if mine and mine == theirs:
            steps.add((i + 1, j + 1))
        pending.extend(steps - seen)
        seen |= steps
    return False


def _takes(mark: str, character: str) -> bool:
    return bool(character) and (mark == "*" or (mark == SEGMENT and character != "/"))
