"""What a server of any release has counted goes on today: in its file, in its Redis, and after a move to Redis."""

import json
import shutil
from pathlib import Path

import pytest

from testsupport.releases import BEFORE_LEDGER, LATEST, source_of

from .containers import QUOTA, Site
from .programs import TODAY

RELEASES = "c4fe2bd d84a26c af22e2c bd17b68 0ba4179 d47792c 125812f 71340a4 64f175d 1293f01 2583c14".split()
WITH_CREDITS = RELEASES[1:]
WITH_KEYS = RELEASES[7:]

every_release = pytest.mark.parametrize(
    "commit",
    [pytest.param(one, marks=() if one in (BEFORE_LEDGER, LATEST) else pytest.mark.extended) for one in RELEASES],
)


def use_release(site: Site, commit: str) -> int:
    """Have a release serve 7 requests, of which 2 are logins. Return the count, after a credit."""
    config = {**site.options, "usage_db": "volume/usage.db", "tiers.pro.quota": f"{QUOTA}/year"}
    lines = [f"{key} = {json.dumps(value)}" for key, value in config.items() if key != "tiers"]
    (site.folder / "old.toml").write_text("\n".join(["[inbound]", *lines]))

    old = site.start(source_of(commit), "volume")
    site.ask(old.url, 5)
    site.ask(old.url + "/login" * (commit in WITH_KEYS), 2)
    old.stop()
    if commit not in WITH_CREDITS:
        return 7
    site.usage("credit", "pro", "3", "--config", "old.toml", version=source_of(commit))
    return 4


def check_today(site: Site, commit: str, used: int, *report: str) -> None:
    for _ in range(2):
        new = site.start(TODAY, "volume")
        used += 1
        assert used == site.ask(new.url)
        assert len(site.served) == site.billed(*report)[0]
        new.stop()

    if commit in WITH_KEYS:
        new = site.start(TODAY, "volume")
        assert [200, 429] == [site.client.get(new.url + "/login").status_code for _ in range(2)]


@every_release
def test_a_file_goes_on(site: Site, commit: str) -> None:
    del site.options["redis_url"]
    check_today(site, commit, use_release(site, commit), "--db", "volume/usage.db")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("has_redis", "tier"),
    [
        *((has_redis, {"quota": f"{QUOTA}{per}"}) for has_redis in (False, True) for per in ("/hour", " calls/year")),
        *((True, {"quota": f"{QUOTA}/hour", "strategy": one}) for one in ("moving-window", "sliding-window-counter")),
    ],
    ids=str,
)
def test_other_kinds_of_quotas_go_on(site: Site, released: Path, has_redis: bool, tier: dict[str, str]) -> None:
    site.options["tiers"] = {"pro": tier}
    if not has_redis:
        del site.options["redis_url"]
    old = site.start(released, "volume")
    site.ask(old.url, 5)
    old.stop()
    assert 6 == site.ask(site.start(TODAY, "volume").url)


@pytest.mark.parametrize("commit", [BEFORE_LEDGER, LATEST])
def test_keys_go_on_without_a_secret(site: Site, commit: str) -> None:
    del site.options["redis_url"], site.options["secret"]
    check_today(site, commit, use_release(site, commit), "--db", "volume/usage.db")


@every_release
def test_a_redis_goes_on(site: Site, commit: str) -> None:
    check_today(site, commit, use_release(site, commit))
    assert [-1] == list({site.server.ask("TTL", key) for key in site.server.ask("KEYS", "*:usage:*")})


@every_release
def test_a_file_moves_to_redis_once_whatever_copies_are_imported(site: Site, commit: str) -> None:
    redis_url = site.options.pop("redis_url")
    used = use_release(site, commit)
    for copy in ("before.db", "after.db"):
        shutil.copy(site.folder / "volume/usage.db", site.folder / copy)

    site.options["redis_url"] = redis_url
    site.import_file("before.db")
    site.import_file("volume/usage.db")
    site.import_file("after.db")
    check_today(site, commit, used)


@pytest.mark.parametrize("options", [(), ("--name", "web")])
def test_an_import_by_the_release_is_completed_and_not_repeated(site: Site, options: tuple[str, ...]) -> None:
    redis_url = site.options.pop("redis_url")
    used = use_release(site, BEFORE_LEDGER)
    shutil.copy(site.folder / "volume/usage.db", site.folder / "copy.db")
    site.import_file("copy.db", "--name", "web", version=source_of(BEFORE_LEDGER))

    site.options["redis_url"] = redis_url
    for file in ("volume/usage.db", "copy.db"):
        site.import_file(file, *options)
    check_today(site, BEFORE_LEDGER, used)


def test_a_backup_adds_nothing_to_what_the_workers_of_the_release_have_sent(site: Site) -> None:
    released = source_of(BEFORE_LEDGER)
    redis_url = site.options.pop("redis_url")
    old = site.start(released, "volume")
    site.client.get(old.url, headers={"x-api-key": "default"})
    site.ask(old.url, 4)
    old.stop()
    shutil.copy(old.file, site.folder / "backup.db")

    site.options["redis_url"] = redis_url
    old = site.start(released, "volume")
    site.ask(old.url)
    old.stop()
    new = site.start(TODAY, "volume")
    used = site.ask(new.url)
    site.import_file("backup.db")
    assert (6, 7, (8, "")) == (used, site.ask(new.url), site.billed())


def test_the_main_file_of_a_stopped_server_has_everything(site: Site) -> None:
    redis_url = site.options.pop("redis_url")
    first = site.start(TODAY, "volume")
    site.ask(first.url, 5)
    first.stop()
    shutil.copy(first.file, site.folder / "copy.db")
    site.import_file("copy.db")
    assert (5, "") == site.billed()

    site.options["redis_url"] = redis_url
    assert 6 == site.ask(site.start(TODAY, "volume").url)
    assert (6, "") == site.billed()
