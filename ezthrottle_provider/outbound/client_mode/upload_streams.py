"""What can be read only once unless it is rewound: files, pipes, generators and other iterators."""

from __future__ import annotations

import io
import itertools
import os
from contextlib import suppress
from functools import lru_cache
from inspect import Parameter, iscoroutinefunction, signature
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Final

# These yield ids, or keys in rotation.
_ENDLESS: Final = (itertools.count, itertools.cycle, itertools.repeat)
# Slack's responses and the cursors of databases are iterators too.
_NO_STREAM_METHODS: Final = ("__getitem__", "fetchone")
_SIZE_PARAMETERS: Final = frozenset({"size", "n", "amt", "length"})
# Where Starlette, anyio, Trio and aiofiles keep the plain file behind an async one. Without it, there is no retry.
_PLAIN_FILES: Final = ("file", "wrapped", "_file")
_NOT_STARTED: Final = "not started"


@lru_cache(512)
def is_stream(kind: type) -> bool:
    """Return whether reading an object of this class uses it up."""
    if issubclass(kind, io.IOBase) or _reads_like_a_file(kind):
        return True
    if issubclass(kind, _ENDLESS) or any(hasattr(kind, name) for name in _NO_STREAM_METHODS):
        return False
    # What also sends is a connection, such as a socket of AnyIO or a WebSocket.
    if hasattr(kind, "send") and (hasattr(kind, "receive") or hasattr(kind, "recv")):
        return False
    return hasattr(kind, "__next__") or hasattr(kind, "__anext__")


class StreamMark:
    """Where a stream stands before an attempt. One that ``is_aside`` may be another thread's, and is never moved."""

    def __init__(self, stream: Any, *, is_aside: bool) -> None:
        self._stream = _plain_file(stream)
        self._is_aside = is_aside
        self._has_data = _may_have_data(self._stream)
        self._position = _position_of(self._stream)

    def restore(self) -> bool:
        """Return whether another attempt would read the same data. Rewind the stream if that is needed."""
        if not self._has_data:
            return True
        if self._position is None:
            return self._is_aside
        if _position_of(self._stream) == self._position:
            return True
        if self._is_aside:
            return False

        with suppress(Exception):  # it has no ``seek``, or is a download, or has been closed
            self._stream.seek(self._position)
        return _position_of(self._stream) == self._position


def _reads_like_a_file(kind: type) -> bool:
    read = getattr(kind, "read", None)
    if read is None:
        return False
    if hasattr(kind, "seek"):
        return True
    try:
        _, size, *_ = signature(read).parameters.values()
    except (TypeError, ValueError):
        return False
    # The ``read(path)`` of an API's client is something else.
    is_optional_number = size.default is None or isinstance(size.default, int)
    return size.name in _SIZE_PARAMETERS or size.kind is Parameter.VAR_POSITIONAL or is_optional_number


def _plain_file(stream: Any) -> Any:
    with suppress(Exception):
        if isinstance(stream, io.IOBase) or not (iscoroutinefunction(stream.read) or hasattr(stream, "__anext__")):
            return stream
        return next(getattr(stream, name) for name in _PLAIN_FILES if hasattr(stream, name))
    return stream


def _may_have_data(stream: Any) -> bool:
    """Return False for what has ended, and for what is being written, such as a log or the target of a download."""
    if isinstance(stream, GeneratorType):
        return stream.gi_frame is not None and not stream.gi_running
    if isinstance(stream, AsyncGeneratorType):
        return stream.ag_frame is not None and not stream.ag_running

    with suppress(Exception):  # a stream need not have these methods
        if stream.closed is True or not stream.readable():
            return False
        if isinstance(stream, io.BytesIO | io.StringIO):
            return stream.tell() < len(stream.getvalue())
        if isinstance(stream, io.BufferedRandom | io.TextIOWrapper | io.FileIO) and stream.writable():
            return stream.tell() < os.fstat(stream.fileno()).st_size
    return True


def _position_of(stream: Any) -> object:
    """Return a value that changes when the stream is read; None if there is none."""
    if isinstance(stream, GeneratorType):
        return _NOT_STARTED if stream.gi_frame is not None and not stream.gi_suspended else None
    if isinstance(stream, AsyncGeneratorType):
        return None

    with suppress(Exception):  # a pipe, a closed file, or no file at all
        if hasattr(stream, "__length_hint__"):
            return stream.__length_hint__()
        return None if iscoroutinefunction(stream.tell) else stream.tell()
    return None
