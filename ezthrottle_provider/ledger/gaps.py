"""Compares a store with what the machine remembers (``memory.py``), to find the usage that it lacks.

Workers and reports ask the same questions. So a report is right also before any worker has seen a change.
"""

import glob
import shlex
import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final

from ezthrottle_provider.internal.app_identity import digest
from ezthrottle_provider.redis_client.errors import BadReplyError, RedisUnavailableError

from .about import FOREVER, About, Gap, Version, time_text
from .book import Book
from .errors import StoreError
from .file_book import open_book
from .file_report import unsaved_gaps
from .importing import lacks_usage
from .memory import Memory, Recalled, Use

FAILURES: Final = (OSError, sqlite3.Error, RedisUnavailableError, BadReplyError, StoreError, ValueError)
UNSENT: Final = "-unsent-"  # after the path of the file: the folder of a ``Spool``
_LATE_S: Final = 10.0  # a worker that is killed may have counted for this long after the machine last heard of it


class OutOfReachError(StoreError):
    """A store is gone, or is in a Redis for which the config has no address."""


@contextmanager
def open_other(use: Use, book: Book, present: Use, *, writes: bool = False) -> Iterator[Book]:
    """Open a store beside the app's own, which is ``book``. Raises one of the ``FAILURES``."""
    if use.redis and use.redis != present.redis:
        raise OutOfReachError("the config names another Redis, or none")
    if use.place == present.place or not (use.redis or Path(use.file).exists()):
        raise OutOfReachError("it was deleted, emptied or replaced")

    opened = nullcontext(book.of_namespace(use.namespace)) if use.redis else open_book(Path(use.file), writes=writes)
    with opened as other:
        if use.id and other.about().id != use.id:
            raise OutOfReachError("it was deleted, emptied or replaced")
        # Workers of 0.10.0 have given Redis no id.
        if writes and not other.about().id:
            other.advance()
        yield other


def recall(book: Book, memory: Memory) -> Recalled:
    """Return the app's stores. Two files that 0.10.0 has kept apart may be two apps', and nobody has moved one."""
    recalled = memory.recall()
    present = memory.present
    if present.redis or not any(use.is_older and use.place != present.place for use in recalled.own):
        return recalled
    about = book.about()
    if not about.is_older and (about.serial or book.is_empty()):
        return recalled

    def is_apart(use: Use) -> bool:
        return use.is_older and use.place != present.place and use.id not in (about.id, *about.versions)

    apart = [use for use in recalled.own if is_apart(use)]
    return Recalled([use for use in recalled.own if use not in apart], [*recalled.doubtful, *apart])


def find_gaps(book: Book, memory: Memory) -> list[Gap]:
    """Return all that a report lacks beyond what its store says itself. Changes nothing."""
    recalled = recall(book, memory)
    about = book.about()
    gaps = [*lasting_gaps(book, about, recalled, memory.present), *leftovers_of(memory.present)]
    gaps += doubts(book, about, [use for use in recalled.doubtful if use.home], memory.present)

    for use in recalled.own:
        if use.place != memory.present.place and not (use.id and use.id == about.id):
            gaps += _not_yet_added(book, about, use, memory.present)
    return gaps


def lasting_gaps(book: Book, about: About, recalled: Recalled, present: Use) -> Iterator[Gap]:
    """Yield what no worker can add. ``about`` must have been read after the memory."""
    for use in recalled.own:
        if use.file != present.file:
            yield from leftovers_of(use)
        elif present.redis and not use.redis:
            yield from unsaved_gaps(Path(use.file))
        if use.secret and present.secret and use.secret != present.secret:
            reason = "the secret has changed, so each customer that is known by its key has a new name and a new quota"
            yield Gap("secret " + use.secret, 1, reason, use.at or time.time(), time.time())
        if use.id and use.id == about.id:
            yield from _set_back(about, use)
        elif use.id and not about.has(use.id, use.serial):
            yield from _out_of_reach(book, about, use, present)
    yield from restored_gap(about, recalled)


def restored_gap(about: About, recalled: Recalled) -> Iterator[Gap]:
    """A backup is whole only if its app is known to have stopped before it was written."""
    uses = [use for use in recalled.own if use.id == about.id]
    is_whole = uses and all(use.is_closed and use.serial <= about.serial for use in uses)
    if about.backup_at and not is_whole:
        reason = f"the usage was restored from a backup of {time_text(about.backup_at)}, and lacks what came later"
        yield Gap(f"{about.id}@{about.backup_at}", 1, reason, about.backup_at, time.time())


def doubts(book: Book, about: About, doubtful: list[Use], present: Use, *, writes: bool = False) -> Iterator[Gap]:
    """Yield a gap for each store that may be the app's."""
    for use in doubtful:
        name, since, until = use.id, use.since, use.at
        if name and (name in about.foreign or about.has(name, use.serial)):
            continue
        with suppress(*FAILURES), open_other(use, book, present, writes=writes) as other:
            name = "" if other.is_empty() else other.about().id
            since = other.about().since
            until = until or (time.time() if use.redis else Path(use.file).stat().st_mtime)
        if name:
            whose = f"the app in {use.home}" if use.home else "an app without a namespace"
            reason = f"{whose} has recorded usage in {use.place}. If that is this app, run {_import_of(use)}"
            yield Gap(name, use.serial, reason, since, until + _LATE_S, is_doubt=True)


def copy_name(use: Use) -> str:
    return f"{use.id}@{digest(use.place)}"


def leftovers_of(use: Use) -> Iterator[Gap]:
    """Yield the usage that workers have left beside a file in an outage."""
    if not use.file:
        return
    file = Path(use.file)
    yield from unsaved_gaps(file)
    if unsent := sorted(file.parent.glob(glob.escape(file.name) + UNSENT + "*/*.json")):
        reason = f"usage from an outage of Redis waits beside {file}. A worker with that Redis and file sends it"
        yield Gap(unsent[0].name, 1, reason, use.since)


def _import_of(use: Use) -> str:
    source = ["--from-namespace", use.namespace] if use.redis else [use.file]
    return f"`ezthrottle usage import {shlex.join(source)}`"


def _set_back(about: About, use: Use) -> Iterator[Gap]:
    """The use is that of this very store, or of the file that it is a copy of."""
    if not about.backup_at and (use.serial > about.serial or copy_name(use) in about.versions):
        reason = f"the store is a copy of {time_text(about.at)}, and lacks what {use.place} has recorded after that"
        yield Gap(copy_name(use), use.serial, reason, min(about.at, use.at), use.at + _LATE_S)


def _out_of_reach(book: Book, about: About, use: Use, present: Use) -> Iterator[Gap]:
    try:
        with open_other(use, book, present):
            pass
    except FAILURES as error:
        since = about.versions.get(use.id, Version()).at or use.since
        reason = f"{use.place} had the usage from {time_text(since)} to {time_text(use.at)}, but {error}"
        yield Gap(use.id, use.serial, reason, since, use.at + _LATE_S)


def _not_yet_added(book: Book, about: About, use: Use, present: Use) -> Iterator[Gap]:
    name = f"{use.id}@{digest(use.place)} new"
    try:
        with open_other(use, book, present) as other:
            if lacks_usage(about, other):
                reason = f"{use.place} has usage that this store lacks. A worker here adds it, or {_import_of(use)}"
                yield Gap(name, FOREVER, reason, 0)
    except OutOfReachError:
        pass
    except FAILURES as error:
        yield Gap(name, use.serial, f"{use.place} cannot be read, and may have usage that is missing: {error}", 0)
