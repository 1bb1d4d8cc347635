"""Keeps an app's usage whole when its store changes: through a deploy, a new config, or an accident.

There is one rule. A worker tells the machine which store it uses (``memory.py``), and adds to that store each other one
that the machine remembers of the app (``importing.py``). What it cannot add becomes a gap in the store (``gaps.py``).

The counts come first, before the worker's first step. All else is done in the background, and again while the old
workers of a deploy go on writing.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from ezthrottle_provider.internal.lifetimes import call_in_real_thread
from ezthrottle_provider.monitor.background import cooperative

from .about import FOREIGN, About, Gap, Version
from .book import Book
from .gaps import FAILURES, OutOfReachError, copy_name, doubts, find_gaps, lasting_gaps, open_other, recall
from .importing import add_counts, add_store
from .keeper import Keeper
from .memory import UNNAMED, Memory, Recalled, Use
from .store import Store

_PAUSE_S: Final = 1.0
_WATCH_FOR_S: Final = 120.0  # after another store has last changed
_AWAITED_COUNTS: Final = 5_000  # they take about 0.1 s; further ones are added while steps are sent
_LAST_TIMEOUT_S: Final = 10.0

_log = logging.getLogger("ezthrottle_provider")


class Moves:
    """Those of one process and store. ``memory`` returns the app's, and ``on_change`` wakes the store's upkeep."""

    def __init__(self, store: Store, memory: Callable[[], Memory], on_change: Callable[[], None]) -> None:
        self._store = store
        self._memory = memory
        self._on_change = on_change
        self._keeper = Keeper(self._do_round, lambda: _PAUSE_S, name="moves")
        self._rescuing = threading.Lock()
        self._deleted: list[Book] = []
        self._is_open = False
        self._has_written = False
        self._has_doubted = False
        self._watched_until = self._next_look_at = -inf
        store.on_connect = self._begin

    @property
    def is_of_server(self) -> bool:
        return self._is_open and bool(self._memory().folders)

    def note_round(self, *, has_written: bool) -> None:
        """The ledger's thread has found the store in order."""
        self._has_written |= has_written
        if self._is_open and (has_written or self.is_of_server):
            self._keeper.note_work()

    def close(self) -> None:
        """Tell the machine the store's last state. Never raises. The store may connect again."""
        if not self._is_open:
            return
        self.close_soon()
        self._keeper.join(_LAST_TIMEOUT_S)
        with suppress(*FAILURES), self._store.book() as book:
            self._rescue(book)
            recalled, about = self._check_in(book, self._memory(), is_last=True)
            if self._next_look_at == -inf and _others(recalled, about, self._memory().present):
                self._add_others(book, self._memory(), recalled)

    def close_soon(self) -> None:
        self._is_open = False
        self._keeper.finish()

    def _begin(self, book: Book, deleted: Sequence[Book]) -> None:
        memory = self._memory()
        is_new = not book.about().serial and book.is_empty()
        self._has_written = True
        recalled, about = self._check_in(book, memory)
        for use in recalled.own:
            memory.take_over(use)
        if is_new and memory.folders:
            # The app may just have got its name, and a container remembers nothing.
            unknown = [use for use in recalled.doubtful if not use.home]
            unnamed = Use(namespace=UNNAMED, redis=memory.present.redis)
            if unnamed.redis and not memory.knows(unnamed.place):
                unknown.append(unnamed)
            _note_gaps(book, doubts(book, about, unknown, memory.present, writes=True))

        for source in deleted:
            with suppress(*FAILURES):
                add_counts(book, source, most=_AWAITED_COUNTS)
        for use in _others(recalled, about, memory.present):
            if not (use.id and book.about().has(use.id, use.serial)):
                self._add_counts(book, use, memory)

        self._deleted += deleted
        self._is_open = True
        self._keeper.hurry()
        self._on_change()

    def _add_counts(self, book: Book, use: Use, memory: Memory) -> None:
        """A failure is left to the thread."""
        with suppress(*FAILURES), open_other(use, book, memory.present, writes=True) as source:
            theirs = source.about()
            if not book.about().has_accepted(theirs.id, theirs.serial):
                book.adapt(source)
                add_counts(book, source, most=_AWAITED_COUNTS)

    def _do_round(self) -> bool:
        if not self._is_open:
            return False
        try:
            return self._tend() if self._store.is_remote else call_in_real_thread(self._tend)
        except FAILURES:
            # The ledger reports an outage.
            return self.is_of_server

    def _tend(self) -> bool:
        """Return whether another store may still change."""
        memory = self._memory()
        with self._store.book() as book:
            self._rescue(book)
            recalled, about = self._check_in(book, memory)
            if not self._has_doubted:
                known = [use for use in recalled.doubtful if use.home]
                _note_gaps(book, doubts(book, about, known, memory.present))
                self._has_doubted = True

            return bool(_others(recalled, about, memory.present)) and self._add_others(book, memory, recalled)

    def _add_others(self, book: Book, memory: Memory, recalled: Recalled) -> bool:
        began_at = time.monotonic()
        if began_at < self._next_look_at:
            return True
        with memory.turn() as has_turn:
            if not has_turn:
                return True
            looks_at_all = self._next_look_at == -inf or began_at < self._watched_until
            with cooperative():
                has_changed = add_others(book, memory, recalled, looks_at_all=looks_at_all)

        if has_changed:
            self._watched_until = time.monotonic() + _WATCH_FOR_S
        # A large store that keeps changing gets a tenth of the time.
        self._next_look_at = began_at + 10 * (time.monotonic() - began_at)
        return time.monotonic() < self._watched_until

    def _rescue(self, book: Book) -> None:
        """This process can still read a file that was deleted under it."""
        with self._rescuing:
            for source in list(self._deleted):
                if source.about().id != book.about().id:
                    add_store(book, source)
                    _log.warning("%s was deleted or replaced, so this worker has added what it had", self._store.name)
                self._deleted.remove(source)

    def _check_in(self, book: Book, memory: Memory, *, is_last: bool = False) -> tuple[Recalled, About]:
        """Note the gaps of the store, and then tell the machine its state."""
        recalled = recall(book, memory)
        about = book.about()
        _note_gaps(book, lasting_gaps(book, about, recalled, memory.present))
        if about.backup_at:
            book.note([("backup", "")])
        _note_copies(book, about, recalled, memory.present)

        remembered = max((use.serial for use in recalled.own if use.id == about.id), default=0)
        has_written, self._has_written = self._has_written, False
        if has_written or not about.id or remembered > about.serial:
            about = book.advance(remembered)
        elif not is_last:
            return recalled, about
        memory.remember(replace(_use_of(memory.present, about), is_closed=is_last))
        return recalled, about


def add_others(book: Book, memory: Memory, recalled: Recalled, *, looks_at_all: bool = True) -> bool:
    """Add the app's other stores. Return whether one had changed.

    Without ``looks_at_all``, only the machine's memory says that, and knows nothing of the workers of 0.10.0.
    """
    has_changed = False
    for use in _others(recalled, book.about(), memory.present):
        is_added = bool(use.id) and book.about().has(use.id, use.serial)
        if is_added and not looks_at_all:
            continue
        try:
            with open_other(use, book, memory.present, writes=True) as source:
                has_changed |= _add_if_changed(book, source, use, memory)
        except OutOfReachError:
            if is_added and not use.redis:
                memory.forget(use)
        except FAILURES:
            # The report says that it cannot be read.
            continue
    return has_changed


def accept_gaps(book: Book, memory: Memory) -> list[Gap]:
    """Add what can be added, and move on from what cannot. Return those gaps."""
    recalled = recall(book, memory)
    about = book.about() if book.about().id else book.advance()
    add_others(book, memory, recalled)
    gaps = book.about().open_gaps(find_gaps(book, memory))
    book.note([*(gap.acceptance() for gap in gaps), ("backup", "")])
    book.forget_losses()
    book.advance(max((use.serial for use in recalled.own if use.id == about.id), default=0))
    return gaps


def start_afresh(book: Book, memory: Memory) -> None:
    """Delete all counts and all usage, and leave the app's other stores as they are, but behind."""
    accept_gaps(book, memory)
    book.erase()
    versions = book.about().versions.items()
    book.note(
        [*(("accepted " + name, str(version.serial)) for name, version in versions), ("since", repr(time.time()))]
    )


def _add_if_changed(book: Book, source: Book, use: Use, memory: Memory) -> bool:
    about = book.about()
    theirs = source.about()
    is_left_behind = about.has_accepted(theirs.id, theirs.serial)
    if theirs.id == about.id or is_left_behind or about.versions.get(theirs.id) == source.version():
        return False

    added = add_store(book, source)
    if not use.id:
        memory.remember(_use_of(use, theirs))
    if about.id in theirs.foreign:
        # An operator has taken this store for another app's, which it has turned out not to be.
        with suppress(*FAILURES):
            source.note([(FOREIGN + about.id, "")])
    if theirs.id not in about.versions:
        reason = f"the app has gone on in {memory.present.place}, and has its later usage there"
        with suppress(*FAILURES):
            source.note([Gap(about.id, about.serial, reason, time.time()).as_field()])
        if added:
            _log.warning("the usage in %s is added to %s: %s requests", use.place, memory.present.place, f"{added:,}")
    return True


def _others(recalled: Recalled, about: About, present: Use) -> list[Use]:
    """Return the app's uses of other stores, one for each."""
    uses = (use for use in reversed(recalled.own) if use.id != about.id and (use.id or use.place != present.place))
    return list({(use.id, use.place): use for use in uses}.values())[::-1]


def _use_of(use: Use, about: About) -> Use:
    return replace(
        use, id=about.id, serial=about.serial, since=about.since, at=about.at, is_older=use.is_older or about.is_older
    )


def _note_gaps(book: Book, found: Iterable[Gap]) -> None:
    if not (gaps := list(found)):
        return
    about = book.about()
    earlier = {gap.name: gap.serial for gap in about.open_gaps()}
    for gap in about.open_gaps(gaps):
        if gap.name not in earlier:
            _log.warning("the usage report is incomplete: %s", gap.reason)
        if gap.serial > earlier.get(gap.name, -1):
            book.note([gap.as_field()])


def _note_copies(book: Book, about: About, recalled: Recalled, present: Use) -> None:
    """If the store is a copy of a file that is still there, note how much of that it has. That may be used further."""
    for use in recalled.own:
        if use.id == about.id and not use.redis:
            name = copy_name(use)
            is_apart = use.place != present.place and Path(use.file).exists()
            if is_apart and name not in about.versions:
                book.note([Version(min(use.serial, about.serial)).as_field(name)])
            elif use.place == present.place and name in about.versions:
                book.note([("has " + name, "")])
