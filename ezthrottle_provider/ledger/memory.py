"""What a machine remembers of the stores that its apps have used: a small file for each, apart from the store.

An app is known by its ``namespace``, and without one by its folder and its program. So these stores are an app's own:

1. those of its name, or without one those of its folder and its program;
2. those that were where its store is now;
3. those from before it had a name, unless another name has taken them over.

An app without a name may also have been deployed into a new folder, or its program may have been renamed. Nothing can
tell that from another app. Such a store is *doubtful*: it is never added, but the report asks about it.
"""

import os
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from ezthrottle_provider.internal.app_identity import digest
from ezthrottle_provider.internal.private_files import open_own, read_own, try_lock, write_own

from .usage import KEPT_DAYS

UNNAMED: Final = "default"
_KEPT_S: Final = (KEPT_DAYS + 62) * 86_400  # by then no report has its months
# What differs between the folders of two releases: numbers, the hashes of commits, and the signs around them.
_VERSION: Final = re.compile(r"\b(?:[0-9a-f]{7,}|blue|green)\b|rc\d|[^a-z/]", re.IGNORECASE)


class Use(Struct, frozen=True, kw_only=True):
    """An app's use of a store. The names of the fields are a stored format."""

    namespace: str
    home: str = ""  # the app's folder (``home_of``); empty if that is not known
    program: str = ""  # see ``program_name``; empty if that is not known, as to a command
    file: str = ""  # the store, or with Redis the file that it would be
    redis: str = ""  # its address, which has no password
    secret: str = ""  # a hash of the secret, if its customers are named by that
    # These are the store's, as ``About`` had them last. ``id`` is empty if the machine has only found the store.
    id: str = ""
    serial: int = 0
    since: float = 0
    at: float = 0
    is_older: bool = False  # it had usage before any machine remembered it
    is_closed: bool = False  # a worker has stopped in order, and none has counted since

    @property
    def place(self) -> str:
        """Where the store is, for people."""
        return f"the namespace {self.namespace} of {self.redis}" if self.redis else self.file


class _Heir(Struct):
    """The name that has taken over the store of an app without one."""

    namespace: str
    at: float


class Recalled(NamedTuple):
    own: list[Use]  # the latest first
    doubtful: list[Use]


class Memory:
    """That of the app whose use is ``present``. Without ``folders``, it remembers nothing. Never raises.

    ``unrecorded`` are stores that may be there although nothing is remembered, as after an upgrade.
    """

    def __init__(self, present: Use, folders: Sequence[Path] = (), unrecorded: Sequence[Use] = ()) -> None:
        self.present = present
        self.folders = folders
        self._unrecorded = unrecorded

    def recall(self) -> Recalled:
        uses = self._read_uses()
        places = {use.place for use in uses}
        uses += {use.place: use for use in self._unrecorded if use.place not in places}.values()
        uses.sort(key=lambda use: use.at, reverse=True)

        here = (use.program for use in uses if use.place == self.present.place)
        program = self.present.program or next(here, "")
        own = [use for use in uses if self._is_own(use, program)]
        places = {use.place for use in own}
        return Recalled(own, [use for use in uses if use.place not in places and self._is_doubtful(use)])

    @contextmanager
    def turn(self) -> Iterator[bool]:
        """Yield False while another worker of the machine adds stores, so that they do not all do the same work."""
        with ExitStack() as stack:
            has_turn = True
            with suppress(OSError, IndexError):
                has_turn = try_lock(stack.enter_context(open_own(self.folders[0] / "turn", os.O_CREAT | os.O_RDONLY)))
            yield has_turn

    def knows(self, place: str) -> bool:
        return place == self.present.place or any(use.place == place for use in self._read_uses())

    def remember(self, use: Use) -> None:
        self._write(_name_of(use), msgspec.json.encode(use), replace=True)

    def forget(self, use: Use) -> None:
        for folder in self.folders:
            with suppress(OSError):
                (folder / _name_of(use)).unlink()

    def take_over(self, use: Use) -> None:
        """Keep a store of the time without a name from going to any other name."""
        if use.namespace == UNNAMED != self.present.namespace:
            heir = _Heir(self.present.namespace, time.time())
            self._write(f"{digest(use.place)}.heir", msgspec.json.encode(heir), replace=False)

    def _is_own(self, use: Use, program: str) -> bool:
        present = self.present
        if UNNAMED not in (use.namespace, present.namespace):
            return use.namespace == present.namespace or use.place == present.place
        if use.place in (present.place, present.file):
            return True
        if use.namespace != UNNAMED:
            return False
        if present.namespace != UNNAMED and (heir := self._heir_of(use)) is not None:
            return heir.namespace == present.namespace
        return use.home == present.home and (use.program == program or "" in (use.program, program))

    def _is_doubtful(self, use: Use) -> bool:
        if UNNAMED not in (use.namespace, self.present.namespace):
            return False
        heir = self._heir_of(use)
        is_settled = heir is not None and use.at <= heir.at
        return not is_settled and (not use.home or _may_be_releases(use.home, self.present.home))

    def _heir_of(self, use: Use) -> _Heir | None:
        return next(_decoded((folder / f"{digest(use.place)}.heir" for folder in self.folders), _Heir), None)

    def _read_uses(self) -> list[Use]:
        paths = [path for folder in self.folders for path in folder.glob("*.use")]
        latest = {_name_of(use): use for use in sorted(_decoded(paths, Use), key=lambda use: use.serial)}
        for use in latest.values():
            if 0 < use.at < time.time() - _KEPT_S:
                self.forget(use)
        return list(latest.values())

    def _write(self, name: str, content: bytes, *, replace: bool) -> None:
        for folder in self.folders:
            with suppress(OSError):
                write_own(folder / name, content, replace=replace, is_durable=False)


def _name_of(use: Use) -> str:
    return digest(ascii([use.namespace, use.place, use.file, use.id]), size=12) + ".use"


def _decoded[T](paths: Iterable[Path], kind: type[T]) -> Iterator[T]:
    for path in paths:
        with suppress(OSError, msgspec.DecodeError):
            yield msgspec.json.decode(read_own(path) or b"", type=kind)


def _may_be_releases(earlier: str, present: str) -> bool:
    """Return whether two folders differ only in a version, or one has replaced the other."""
    if _VERSION.sub("", earlier) == _VERSION.sub("", present):
        return True
    return Path(earlier).parent == Path(present).parent and not os.path.exists(earlier)  # noqa: PTH110 - no error
