"""Backs the ledger's file up while workers write to it, and restores it.

A backup is itself a usage file. It also has the secret from beside the file, and the time (``About.backup_at``). It may
have the tables of a job store too. All functions raise ``sqlite3.Error`` and ``OSError``.
"""

import shutil
import sqlite3
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from ezthrottle_provider.internal.private_files import give, make_folder, owner_of, read_own, write_own
from ezthrottle_provider.internal.sqlite_copies import atomic_file, copy_database

from .file_connection import connect
from .file_format import open_existing, prepare, read_about, tables_of, write_about
from .file_place import lock_folder, remove_log

_PREFIX: Final = "ezthrottle_"  # of each table of the ledger


def has_usage(path: Path) -> bool:
    """Return whether a file has the ledger's tables. Never raises."""
    with suppress(OSError, sqlite3.Error), open_existing(path) as db:
        return "ezthrottle_usage" in tables_of(db)
    return False


def back_up(file: Path, backup: Path) -> None:
    """Write one snapshot to a new file."""
    began_at = time.time()
    with atomic_file(backup) as temporary:
        with open_existing(file) as source:
            source.execute("SELECT 1 FROM ezthrottle_usage LIMIT 0")
            copy_database(source, temporary)
        with closing(connect(temporary, 0)) as copy:
            prepare(copy, file, began_at)
            write_about(copy, "backup", repr(began_at))
            write_about(copy, "secret", (read_own(Path(f"{file}-secret"), user=file.stat().st_uid) or b"").hex())


def add_tables(backup: Path, other: Path) -> None:
    """Copy the tables of another backup into one, so that a single file has all."""
    with closing(connect(backup, 0)) as db:
        db.execute("ATTACH ? AS other", (str(other),))
        query = "SELECT type, name, sql FROM other.sqlite_master WHERE tbl_name GLOB ? AND type != 'trigger'"
        with db:
            db.execute("BEGIN")
            for kind, name, statement in db.execute(query + " AND sql NOT NULL", (_PREFIX + "*",)).fetchall():
                db.execute(statement)
                if kind == "table":
                    db.execute(f"INSERT INTO main.{name} SELECT * FROM other.{name}")  # noqa: S608 - our own names


def drop_tables(path: Path, *, of_ledger: bool) -> None:
    """Delete the ledger's tables from a copy, or all others."""
    with closing(connect(path, 0)) as db:
        tables = [
            one for one in tables_of(db) if one.startswith(_PREFIX) == of_ledger and not one.startswith("sqlite_")
        ]
        for table in tables:
            db.execute(f'DROP TABLE "{table}"')
        if tables:
            db.execute("VACUUM")


def restore(backup: Path, file: Path) -> None:
    """Create the file from a backup. Raises ``FileExistsError`` if a worker has created it meanwhile."""
    make_folder(file.parent)
    restored = file.with_name(file.name + ".restored")
    with atomic_file(restored) as temporary:
        shutil.copyfile(backup, temporary)
        drop_tables(temporary, of_ledger=False)
        with closing(connect(temporary, 0)) as copy:
            (damage,) = copy.execute("PRAGMA quick_check(1)").fetchone()
            if damage != "ok":
                raise sqlite3.DatabaseError(f"it is damaged: {damage}")
            prepare(copy, None, time.time())
            if secret := read_about(copy, "secret"):
                write_own(Path(f"{file}-secret"), bytes.fromhex(secret), replace=True, user=owner_of(file)[0])
            write_about(copy, "secret", "")
            # A copy that was made by hand is as old as its last change.
            write_about(copy, "backup", read_about(copy, "backup") or repr(backup.stat().st_mtime))

    give(restored, owner_of(file))
    try:
        with lock_folder(file.parent):
            if not file.exists():
                remove_log(file)
            file.hardlink_to(restored)
    finally:
        restored.unlink()
