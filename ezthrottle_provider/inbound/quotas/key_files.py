"""Keeps the buckets of quotas by key in a folder beside ``usage_db``, where the workers of a machine share them.

Each quota has a sparse file, with each bucket at a fixed offset. They are not in the SQLite file: a transaction for
each invented key would wait for the disk, and keep the usage of customers from being written.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cached_property
from pathlib import Path
from typing import Final

from ezthrottle_provider.internal.private_files import make_folder, open_private

from .key_buckets import BUCKET_BYTES

_SECRET_BYTES: Final = 32


class KeyFiles:
    """The folder of one ``usage_db``. Raises ``OSError``, and ``ImportError`` on Windows.

    No file stays open, so none is carried across a fork.
    """

    def __init__(self, usage_db: str) -> None:
        # The path is made absolute, because a daemon may change its directory.
        self.folder = Path(f"{usage_db}-keys").absolute()

    @cached_property
    def secret(self) -> bytes:
        """What keys are hashed with if the config has no secret. The first process to need it makes it up."""
        with self._locked() as file:
            secret = os.pread(file, _SECRET_BYTES, 0)
            if len(secret) < _SECRET_BYTES:
                secret = secrets.token_bytes(_SECRET_BYTES)
                os.pwrite(file, secret, 0)
            return secret

    @contextmanager
    def edit(self, labels: Sequence[str], number: int) -> Iterator[list[bytes]]:
        """Yield a bucket of each quota, and write the list back. Other threads and processes wait meanwhile."""
        offset = number * BUCKET_BYTES
        with self._locked(), ExitStack() as stack:
            files = [stack.enter_context(self._open(label.replace(" ", "."))) for label in labels]
            # Zeros are counters that have ended.
            packed = [os.pread(file, BUCKET_BYTES, offset).ljust(BUCKET_BYTES, b"\0") for file in files]
            yield packed
            for file, bucket in zip(files, packed, strict=True):
                os.pwrite(file, bucket.ljust(BUCKET_BYTES, b"\0"), offset)

    @contextmanager
    def _locked(self) -> Iterator[int]:
        # Windows has no such module.
        import fcntl

        if not self.folder.is_dir():
            make_folder(self.folder)
        with self._open("secret") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            try:
                yield file
            finally:
                # Closing the file would not unlock it if another thread has forked meanwhile.
                fcntl.flock(file, fcntl.LOCK_UN)

    @contextmanager
    def _open(self, name: str) -> Iterator[int]:
        file = open_private(self.folder / name, os.O_CREAT | os.O_RDWR, like=self.folder)
        try:
            yield file
        finally:
            os.close(file)
