"""Stores operators' pauses and limits in a file, for the processes of an app on this machine that has no Redis.

An app is known by its ``namespace`` and ``state_dir``. If it sets neither, it is known by its working directory, since
a pause of "4" must not stop the user 4 of another app. Each OS user has its own file, which nobody else can read,
because it names customers. Root changes the file of the user who runs the app.

A change rewrites the file under a lock. Releases up to 0.6.0 know nothing of this file, and keep their changes to
themselves.
"""

from __future__ import annotations

import errno
import os
import re
import stat
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final

import msgspec

from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.private_files import give, lock_file, remove_abandoned, state_folder, write_own

from .control_limits import LimitChange, Override
from .presence import is_present
from .wakeups import wake_workers

MAX_CHANGES: Final = 1_000
"""The most pauses in a file, and the most customers with limits; as in Redis."""

_TTL_S: Final = 24 * 3600.0  # how long the changes outlive the last process
_LOCK_TIMEOUT_S: Final = 0.5
_LOCK_RETRY_S: Final = 0.002
_MAX_FILE_BYTES: Final = 2**23
_WHOLE_NAMESPACE: Final = "all"
# Another user may have put a link there, or a pipe that would block.
_READ_FLAGS: Final = os.O_RDONLY | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)


class Changes(msgspec.Struct, frozen=True):
    """The pauses and limits that are in force. The field names are a stored format."""

    paused: frozenset[str] = frozenset()  # accounts
    limits: dict[str, dict[str, Any]] = {}  # by customer, as in the config


class Edits(msgspec.Struct, frozen=True):
    """What an operator has asked for, and the file does not have yet."""

    pauses: Mapping[str, bool] = {}  # by account; False resumes it
    limits: Mapping[str, LimitChange] = {}  # by customer

    def __bool__(self) -> bool:
        return bool(self.pauses or self.limits)

    def with_pause(self, account: str, *, paused: bool) -> Edits:
        return Edits({**self.pauses, account: paused}, self.limits)

    def with_limits(self, changes: Mapping[str, Override]) -> Edits:
        """Add to the limits of these customers. An empty change ends a customer's limits."""
        limits = dict(self.limits)
        for customer, change in changes.items():
            earlier = limits.get(customer, LimitChange({}, replaces_sum=False))
            added = LimitChange({**earlier.limits, **change}, earlier.replaces_sum)
            limits[customer] = added if change else LimitChange({}, replaces_sum=True)
        return Edits(self.pauses, limits)

    def with_nothing_of(self, account: str) -> Edits:
        """End the pause and the limits of an account."""
        return self.with_pause(account, paused=False).with_limits({account.removeprefix("id:"): {}})

    def without_endings(self) -> Edits:
        """Drop the edits that only end a pause or limits, so that they do not pile up where there is no file."""
        pauses = {account: True for account, paused in self.pauses.items() if paused}
        return Edits(pauses, {customer: change for customer, change in self.limits.items() if change.limits})

    def applied_to(self, changes: Changes) -> Changes:
        paused = {**dict.fromkeys(changes.paused, True), **self.pauses}
        limits = dict(changes.limits)
        for customer, change in self.limits.items():
            earlier = {} if change.replaces_sum else limits.get(customer, {})
            limits[customer] = {**earlier, **change.limits}

        return Changes(
            frozenset(account for account, is_paused in paused.items() if is_paused),
            {customer: own for customer, own in limits.items() if own},
        )

    def split(self, stored: Changes) -> tuple[Edits, Edits]:
        """Return the edits for which the file has room, and the others."""
        pauses = [account for account, paused in self.pauses.items() if paused and account not in stored.paused]
        limits = [name for name, change in self.limits.items() if change.limits and name not in stored.limits]
        left = Edits(
            dict.fromkeys(pauses[max(0, MAX_CHANGES - len(stored.paused)) :], True),
            {name: self.limits[name] for name in limits[max(0, MAX_CHANGES - len(stored.limits)) :]},
        )
        fitting = Edits(
            {account: paused for account, paused in self.pauses.items() if account not in left.pauses},
            {name: change for name, change in self.limits.items() if name not in left.limits},
        )
        return fitting, left


class ChangesFile:
    """The file of one app and one OS user. The processes that follow it hold a ``Presence`` on ``readers``."""

    def __init__(self, path: Path, user: int) -> None:
        self.path = path
        self.readers = path.with_suffix(".readers")
        self.user = user
        self._known: tuple[object, Changes] = (None, Changes())  # a version of the file, and its content

    def read(self) -> Changes:
        """Return the stored changes; none if the file is missing, damaged, expired or somebody else's."""
        try:
            # While the file stays the same, this costs one system call.
            if _version_of(self.path.lstat()) != self._known[0]:
                with self._opened() as descriptor:
                    self._known = (_version_of(os.fstat(descriptor)), _parse(descriptor))
        except (FileNotFoundError, NotADirectoryError, PermissionError):
            self._known = (None, Changes())
        except OSError:
            # The process may have run out of descriptors, which must not end a pause.
            pass
        return self._known[1]

    def read_bytes(self) -> bytes:
        """Return the content, if the file is a regular one of its user. Raises ``OSError``."""
        with self._opened() as descriptor, os.fdopen(descriptor, "rb", closefd=False) as file:
            return file.read(_MAX_FILE_BYTES)

    def change(self, edits: Edits) -> Edits:
        """Store edits, and return those for which there is no room. Raises ``OSError``."""
        with self._locked() as stored:
            fitting, left = edits.split(stored)
            changes = fitting.applied_to(stored)
            if changes != stored:
                content = msgspec.json.encode(changes)
                write_own(self.path, content, replace=True, is_durable=False, owner=(self.user, -1))
                wake_workers(self.path.parent)
        return left

    def keep(self) -> None:
        """Keep this app's files from expiring, and delete those that other apps have left behind."""
        with suppress(OSError):
            os.utime(self.readers)
            if self.read() != Changes():
                os.utime(self.path)
        remove_abandoned(self.path)
        remove_abandoned(self.readers)

    @contextmanager
    def _opened(self) -> Iterator[int]:
        descriptor = os.open(self.path, _READ_FLAGS)
        try:
            status = os.fstat(descriptor)
            if status.st_uid != self.user or not stat.S_ISREG(status.st_mode):
                raise PermissionError(errno.EPERM, "it belongs to another user")
            yield descriptor
        finally:
            os.close(descriptor)

    @contextmanager
    def _locked(self) -> Iterator[Changes]:
        """Yield the stored changes, which no other process changes meanwhile."""
        # Windows has no such locks, and cannot replace a file that is open.
        if os.name == "nt":
            yield self.read()
            return

        deadline = time.monotonic() + _LOCK_TIMEOUT_S
        self._create()
        while time.monotonic() < deadline:
            with self._opened() as descriptor:
                # The previous holder of the lock may have replaced the file.
                if _try_lock(descriptor) and os.fstat(descriptor).st_ino == self.path.lstat().st_ino:
                    yield _parse(descriptor)
                    return
            time.sleep(_LOCK_RETRY_S)
        raise TimeoutError(errno.ETIMEDOUT, "another process keeps it locked")

    def _create(self) -> None:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):
            descriptor = os.open(self.path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
            give(descriptor, (self.user, -1))
            os.close(descriptor)


class AppFiles:
    """Finds the files of the app that has this config, and that runs in the present working directory."""

    def __init__(self, config: InboundConfig) -> None:
        self._folder = state_folder(config.state_dir)
        self._prefix = f"ezthrottle-{config.namespace}."
        is_named = config.state_dir or config.namespace != "default"
        self._app = _WHOLE_NAMESPACE if is_named else _digest_of_directory()

    def own(self) -> ChangesFile:
        """Return the file of the present user, who is another one after a server has given up root."""
        return ChangesFile(self._folder / f"{self._prefix}{self._app}.{current_user()}.changes", current_user())

    def followed(self, *, in_any_directory: bool = False) -> list[ChangesFile]:
        """Return the files that running processes follow, and that this user may change."""
        app = r"\w+" if in_any_directory else self._app
        pattern = re.compile(rf"{re.escape(self._prefix)}{app}\.(\d+)\.readers")
        if current_user() != 0 and not in_any_directory:
            candidates = [self.own().readers]
        else:
            candidates = sorted(self._folder.glob("ezthrottle-*.readers"))

        found = []
        for path in candidates:
            match = pattern.fullmatch(path.name)
            if match and current_user() in (0, int(match[1])) and _is_held_by(path, int(match[1])):
                found.append(ChangesFile(path.with_suffix(".changes"), int(match[1])))
        return found


def current_user() -> int:
    return os.geteuid() if hasattr(os, "geteuid") else 0


def _digest_of_directory() -> str:
    try:
        directory = os.fsencode(Path.cwd())
    except OSError:
        # It was deleted.
        directory = b""
    return blake2b(directory, digest_size=6).hexdigest()


def _is_held_by(readers: Path, user: int) -> bool:
    try:
        return readers.lstat().st_uid == user and is_present(readers)
    except OSError:
        return False


def _try_lock(descriptor: int) -> bool:
    try:
        lock_file(descriptor, wait=False)
    except BlockingIOError:
        return False
    return True


def _version_of(status: os.stat_result) -> object:
    return status.st_ino, status.st_mtime_ns, status.st_size


def _parse(descriptor: int) -> Changes:
    if os.fstat(descriptor).st_mtime < time.time() - _TTL_S:
        return Changes()
    with os.fdopen(descriptor, "rb", closefd=False) as file:
        try:
            return msgspec.json.decode(file.read(_MAX_FILE_BYTES), type=Changes)
        except (msgspec.DecodeError, UnicodeDecodeError):
            return Changes()
