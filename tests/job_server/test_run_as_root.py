"""What root creates beside a store belongs to the store's owner, whose symbolic links root does not follow."""

import os
from contextlib import suppress
from pathlib import Path

import pytest
from click.testing import CliRunner

from ezthrottle_provider.cli import main
from ezthrottle_provider.errors import StoreError
from ezthrottle_provider.outbound.client import EZThrottle

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")

OWNER = 65534


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The folder of a service that runs as its own user."""
    (path := tmp_path / "service").mkdir()
    os.chown(path, OWNER, OWNER)
    return path


def run(store: Path, *words: str) -> int:
    return CliRunner().invoke(main, [*words, "--store", f"sqlite:///{store}"]).exit_code


def test_all_files_belong_to_the_owner_of_the_folder(folder: Path, tmp_path: Path) -> None:
    store = folder / "jobs.db"
    copy = tmp_path / "copy.db"
    assert 0 == run(store, "keys", "create", "acme")
    with EZThrottle(store=f"sqlite:///{store}"):
        assert [0, 0] == [run(store, "keys", "create", "other"), run(store, "backup", str(copy))]
        assert 0 == run(folder / "new" / "jobs.db", "restore", str(copy))
        assert (folder / "jobs.db-wal").exists()
        assert [] == [path.name for path in folder.rglob("*") if path.lstat().st_uid != OWNER]
    assert 0 == copy.stat().st_uid


@pytest.mark.parametrize("suffix", ["", "-lock", "-wal", "-shm", "-door", ".keys", ".keys.new", ".keys.lock"])
def test_root_does_not_follow_a_symlink_of_the_owner(folder: Path, tmp_path: Path, suffix: str) -> None:
    (target := tmp_path / "of-root").write_text("[]")
    before = target.stat()
    (link := folder / f"jobs.db{suffix}").symlink_to(target)
    os.lchown(link, OWNER, OWNER)
    run(folder / "jobs.db", "keys", "create", "acme")
    with suppress(StoreError):
        EZThrottle(store=f"sqlite:///{folder / 'jobs.db'}").close()
    assert ("[]", 0, before.st_mode) == (target.read_text(), target.stat().st_uid, target.stat().st_mode)
