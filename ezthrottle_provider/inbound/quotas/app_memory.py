"""What the machine remembers of an app (``ledger/memory.py``), and the secret that moves along with its file."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.internal.app_identity import absolute, digest, home_of
from ezthrottle_provider.internal.private_files import read_own, write_own
from ezthrottle_provider.internal.running_tests import running_test
from ezthrottle_provider.ledger.memory import UNNAMED, Memory, Use

from .ledger_file import default_name, file_of, is_private, lasting_folder, temporary_folder, usual_file


def memory_of(
    config: InboundConfig, file: Path | None, *, redis: str = "", secret: bytes = b"", program: str = ""
) -> Memory:
    """Return what the machine remembers of an app.

    ``redis`` is the address of its store, if that is not the ``file``. ``secret`` is what its customers are named by.
    Only a server knows its ``program``.
    """
    is_second = file is not None and not config.usage_db and file != usual_file(config, None)
    present = Use(
        namespace=config.namespace,
        home=home_of(absolute(".")),
        program=program,
        file=str(file or ""),
        redis=redis,
        secret=digest(secret.hex()) if secret else "",
    )
    if running_test():
        return beside_redis(present)

    # It must not depend on a setting that may change, but ``state_dir`` may be all that outlasts a container.
    usual = next(filter(is_private, [*lasting_folder(), temporary_folder("")]), None)
    chosen = temporary_folder(config.state_dir) if config.state_dir else None
    folders = [folder / "stores" for folder in dict.fromkeys([usual, chosen]) if folder and is_private(folder)]
    found = [*(() if is_second else _unrecorded(present, config.state_dir)), *beside_redis(present).recall().own]
    return Memory(present, folders, found)


def beside_redis(present: Use) -> Memory:
    """Return a memory that has only the file which the app would use without Redis."""
    has_file = present.redis and os.path.isfile(present.file)  # noqa: PTH113 - no error
    file = Use(namespace=present.namespace, home=present.home, file=present.file)
    return Memory(present, (), [file] if has_file else [])


def lasting_secret(config: InboundConfig, if_new: bytes) -> bytes:
    """Return the secret that the names in the file are hashed with. The first process to need it stores its own."""
    usual = usual_file(config, running_test())
    if usual is None:
        return if_new

    file = file_of(config)
    memory = memory_of(config, file)
    earlier = [use.file for use in memory.recall().own if use.file]
    # Releases up to 0.9.0 have kept it in a folder, and 0.10.0 beside a link.
    files = [str(usual), *([absolute(config.usage_db)] if config.usage_db else []), *earlier]
    places = [f"{one}{suffix}" for one in files for suffix in ("-keys/secret", "-secret")]
    # A running worker brings a deleted file back, and this its secret.
    copies = [folder / f"{digest(str(usual))}.secret" for folder in memory.folders]
    secret = next(filter(None, map(_read_secret, [*map(Path, places), *copies])), if_new)

    # Another worker may be first.
    secret = _store_secret(Path(f"{usual}-secret"), secret)
    for path in (Path(f"{file}-secret"), *copies):
        _store_secret(path, secret)
    return secret


def _store_secret(path: Path, secret: bytes) -> bytes:
    """It is not synced, since a request may be waiting. So a power failure may leave the file empty."""
    with suppress(OSError):
        stored = read_own(path)
        if secret and not stored:
            write_own(path, secret, replace=stored is not None, is_durable=False)
    return _read_secret(path) or secret


def _unrecorded(present: Use, state_dir: str) -> Iterator[Use]:
    """Yield the files that workers of 0.10.0 may have used for the app. Those have told the machine nothing."""
    usual = [*lasting_folder(), temporary_folder("")]
    chosen = [temporary_folder(state_dir)] if state_dir else []
    is_named = present.namespace != UNNAMED
    candidates = [
        *((folder, UNNAMED, present.home, present.home) for folder in usual),
        *((folder, present.namespace, "", present.home) for folder in (*usual, *chosen) if is_named),
        # Several apps may have one ``state_dir``.
        *((folder, UNNAMED, "", "" if is_named else present.home) for folder in chosen),
    ]
    for folder, namespace, home_in_name, home in candidates:
        path = folder / f"{default_name(namespace, home_in_name)}.db"
        if is_private(folder) and path.exists():
            secret = _read_secret(Path(f"{path}-secret"))
            named_by = digest(secret.hex()) if secret else ""
            yield Use(namespace=namespace, home=home, file=str(path), secret=named_by, is_older=True)


def _read_secret(path: Path) -> bytes:
    with suppress(OSError):
        return read_own(path) or b""
    return b""
