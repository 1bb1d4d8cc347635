"""Lets a retry read a file from where it stood, without moving a file that the function does not read."""

from __future__ import annotations

import io
from contextlib import suppress
from inspect import iscoroutinefunction
from typing import Any, Final

ADVICE: Final = "Open the file inside the function, so that each attempt reads it anew"
# Where tempfile, Starlette, Werkzeug, aiofiles, AnyIO and Trio keep the plain file behind theirs.
_INNER_FILES: Final = ("file", "stream", "_file", "_fp", "_wrapped")
_METHODS_THAT_READ_NOTHING: Final = frozenset({"fileno", "write", "writelines", "flush", "getvalue"})
_OPERATORS: Final = "iter next aiter anext enter exit aenter aexit".split()


def plain_file(value: Any) -> Any:
    """Return the file that an object is, or wraps; None for any other object. No lazy proxy is made to load."""
    kind = type(value)
    if hasattr(kind, "read") and hasattr(kind, "tell") and not iscoroutinefunction(kind.tell):
        return value
    if hasattr(kind, "read") or hasattr(kind, "__getattr__"):
        with suppress(AttributeError, StopIteration):
            inner = map(object.__getattribute__(value, "__dict__").get, _INNER_FILES)
            return next(file for file in inner if isinstance(file, io.IOBase))
    return None


class FileMark:
    """Where a file stood before the first attempt."""

    def __init__(self, file: Any) -> None:
        self.file = file
        self.position = self._tell()

    def may_have_moved(self) -> bool:
        return self.position is None or self._tell() != self.position

    def can_rewind(self) -> bool:
        with suppress(Exception):  # it has been closed
            return self.position is not None and (not hasattr(self.file, "seekable") or self.file.seekable())
        return False

    def _tell(self) -> int | None:
        with suppress(Exception):  # a pipe, or a text file in a ``for`` loop
            # Django's ``FieldFile`` would open itself.
            return -1 if getattr(self.file, "closed", False) is True else int(self.file.tell())
        return None


def rewinding(original: Any, mark: FileMark) -> Any:
    """Return a stand-in for a file, which rewinds it at the first read. ``source.name`` leaves the file where it is."""
    is_rewound = False

    def attribute(_: object, name: str) -> Any:
        nonlocal is_rewound
        found = getattr(original, name)
        is_data = not callable(found) and plain_file(found) is None
        if is_rewound or is_data or name in _METHODS_THAT_READ_NOTHING:
            return found
        if name == "tell" and original is mark.file and mark.can_rewind():
            return lambda: max(0, mark.position or 0)
        if not mark.can_rewind():
            raise io.UnsupportedOperation(f"the API has rejected the call, and its file cannot be rewound. {ADVICE}")
        mark.file.seek(max(0, mark.position or 0))
        is_rewound = True
        return found

    # Python looks operators up in the class. With ``__class__``, ``isinstance`` takes the stand-in for the file.
    members = {"__getattr__": attribute, "__class__": type(original), "__str__": original.__str__}
    for name in (f"__{operator}__" for operator in _OPERATORS):
        if hasattr(type(original), name):
            members[name] = lambda self, *arguments, name=name: attribute(self, name)(*arguments)
    return type(type(original).__name__, (), members)()
