"""Where workers post their reports about a flood (``FloodReport``): in Redis, or else in a file.

There is one report for each pool, and the latest wins. Whatever is expired, damaged or implausible is ignored.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

import msgspec

from ezthrottle_provider.internal.private_files import read_own, remove_abandoned, write_own
from ezthrottle_provider.scheduling.protection.adaptive.flood_reports import MAX_FLOODERS, MAX_ROUTES, FloodReport

from .app_identity import digest
from .control_messages import FLOOD, ControlMessages
from .local_app import LocalApp

_TTL_S: Final = 30.0
_MAX_LOGARITHM: Final = 20.0
_MAX_REQUESTS: Final = 1e6


class Posting(msgspec.Struct, frozen=True):
    """A stored report. The field names, also those of the report, are a wire format."""

    at: float  # Unix time
    worker: str
    report: FloodReport


class FloodBoard(Protocol):
    def read(self, pool: str) -> bytes: ...

    def write(self, pool: str, content: bytes) -> None: ...


class RedisBoard:
    """Reports as control messages, which the sync thread exchanges with Redis once a second."""

    def __init__(self, messages: ControlMessages) -> None:
        self._messages = messages

    def read(self, pool: str) -> bytes:
        _, value = self._messages.entries.get(FLOOD + pool, (0.0, ""))
        return value.encode()

    def write(self, pool: str, content: bytes) -> None:
        self._messages.publish(FLOOD + pool, content.decode())


class FileBoard:
    """Reports as private files in ``state_dir``. Blocks on the disk. ``write`` raises ``OSError``."""

    def __init__(self, app: LocalApp) -> None:
        self._app = app

    def read(self, pool: str) -> bytes:
        with suppress(OSError):
            return read_own(self._path_of(pool)) or b""
        return b""

    def write(self, pool: str, content: bytes) -> None:
        path = self._path_of(pool)
        if not path.exists():
            remove_abandoned(like=path)
        write_own(path, content, replace=True)

    def _path_of(self, pool: str) -> Path:
        return self._app.measurements(f".{digest(pool)}.flood")


def encode_posting(posting: Posting) -> bytes:
    return msgspec.json.encode(posting)


def parse_posting(content: bytes, unix_time: float) -> Posting | None:
    """Return the posting in ``content``, or None if there is none that may be used."""
    try:
        posting = msgspec.json.decode(content, type=Posting)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
    is_current = abs(unix_time - posting.at) < _TTL_S
    return posting if is_current and _is_plausible(posting.report) else None


def _is_plausible(report: FloodReport) -> bool:
    if len(report.flooders) > MAX_FLOODERS or len(report.routes) > MAX_ROUTES:
        return False
    if not (1.0 <= report.window < _MAX_REQUESTS and 0.0 <= report.usual_running < _MAX_REQUESTS):
        return False

    routes = report.routes.values()
    means = (report.evidence.loaded, report.evidence.unloaded)
    logarithms = [value for mean in means for value in (mean.latency, mean.concurrency)]
    logarithms += [value for route in routes for value in (route.latency, route.concurrency)]
    has_variances = all(0.0 <= route.variance < _MAX_LOGARITHM for route in routes)
    return has_variances and all(abs(value) < _MAX_LOGARITHM for value in logarithms)
