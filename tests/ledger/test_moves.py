"""What a change of an app's store does, case by case. ``month_judge.py`` mixes the cases at random."""

import os
import shutil
import time
from itertools import permutations
from pathlib import Path

import pytest

from ezthrottle_provider import ConfigError, Provider
from ezthrottle_provider.errors import IncompleteReportError
from testsupport.helpers import until
from testsupport.releases import BEFORE_LEDGER, LATEST

from .apps import machine
from .reporting import RELEASED, serve_from_file, unpack

__all__ = ["machine"]

PRICE = 'overage = "allow"\noverage_price = 2'
PLACES = {"default": {}, "usage_db": {"usage_db": "usage.db"}, "state_dir": {"state_dir": "state"}}


def remove_files(machine, pattern="*.db*"):
    for path in list(machine.root.rglob(pattern)):
        path.unlink(missing_ok=True)


@pytest.mark.parametrize(("first", "second"), list(permutations(PLACES, 2)))
@pytest.mark.parametrize("name", [{}, {"namespace": "shop"}], ids=["unnamed", "named"])
def test_the_month_comes_along_and_back(machine, first, second, name):
    served = [machine.serve(12, **PLACES[place], **name) for place in (first, second, first, second)]
    assert ([12, 12, 6, 0], (0, 30)) == (served, machine.report())


@pytest.mark.parametrize("had_redis", [False, True])
def test_overage_and_keys_go_on_in_a_new_namespace_of_redis(machine, store_server, had_redis):
    before = {"redis_url": store_server.url} if had_redis else {"usage_db": "usage.db", "secret": "s" * 32}
    for settings, logins in ((before, 2), ({"redis_url": store_server.url, "namespace": "shop"}, 1)):
        app = machine.start(tier=PRICE, **settings)
        assert (18, logins) == (app.served(18), app.served(2, "other", "/login"))
        app.stop()
    assert (0, 39) == machine.report()
    assert "id:acme,default,36,6,12.0" in machine.run("usage", "--csv").stdout


def test_only_the_first_name_takes_the_month_over(machine):
    assert [20, 10, 20] == [machine.serve(20, **name) for name in ({}, {"namespace": "shop"}, {"namespace": "staging"})]
    assert (0, 20) == machine.report()
    assert (0, (0, 30)) == (machine.serve(5, namespace="shop"), machine.report())


def test_a_named_app_takes_a_relative_file_into_any_folder(machine):
    served = [machine.serve(12, folder, namespace="shop", usage_db="usage.db") for folder in ("one", "two", "three")]
    shutil.rmtree(machine.root / "one")
    assert ([12, 12, 6], (0, 30)) == (served, machine.report())


def test_apps_in_unrelated_folders_stay_apart(machine):
    assert [20, 20] == [machine.serve(20, folder) for folder in ("shop", "blog")]
    assert (0, 20) == machine.report()


@pytest.mark.parametrize("folders", [("api-1.4.0", "api-1.4.1"), ("a/3f9c2e1", "a/b07d44a"), ("blue", "green")])
@pytest.mark.parametrize("is_the_same_app", [False, True])
def test_the_report_asks_about_an_unnamed_app_in_a_folder_of_another_version(machine, folders, is_the_same_app):
    for folder in folders:
        machine.serve(10, folder, usage_db="usage.db")
    assert (1, 10) == machine.report()
    earlier = machine.root / folders[0] / "usage.db"
    assert f"ezthrottle usage import {earlier}" in machine.told

    assert 0 == machine.run("usage", *(["import", earlier] if is_the_same_app else ["accept"])).exit_code
    assert (0, 20 if is_the_same_app else 10) == machine.report()


def test_a_container_that_gets_a_name_asks_about_the_default_namespace(machine, store_server):
    machine.serve(10, redis_url=store_server.url)
    shutil.rmtree(machine.root / "state")
    machine.serve(5, redis_url=store_server.url, namespace="shop")
    assert (1, 5) == machine.report()

    assert "10 requests added" in machine.run("usage", "import", "--from-namespace", "default").stdout
    assert (15, (0, 30)) == (machine.serve(20, redis_url=store_server.url, namespace="shop"), machine.report())


def test_two_programs_with_a_file_each_stay_apart_in_one_folder(machine, monkeypatch):
    for program in ("api", "maps", "api"):
        monkeypatch.setattr("ezthrottle_provider.inbound.quotas.storage.program_name", lambda program=program: program)
        assert 15 == machine.serve(15, usage_db=f"{program}.db")
    assert 0 == machine.run("usage", "accept").exit_code
    assert (0, 30) == machine.report()


def test_two_files_of_0_10_0_are_not_added_up_unasked(machine):
    machine.configure()
    for name in ("staging.db", "production.db"):
        serve_from_file(name, 10)
    for name in ("staging.db", "production.db"):
        machine.serve(1, usage_db=name)
    assert (1, 11) == machine.report()


@pytest.mark.parametrize("commit", [BEFORE_LEDGER, LATEST])
def test_the_default_file_of_a_release_comes_along_into_usage_db(machine, commit):
    folder = machine.root / "state" / "ezthrottle"
    folder.mkdir(parents=True)
    recorded = unpack(RELEASED / commit / "sqlite", folder / "shop.all.db")
    machine.configure(namespace="shop", usage_db="usage.db")
    _, before = machine.report("--db", recorded)

    machine.serve(1, "shop", namespace="shop", usage_db="usage.db")
    machine.report()
    assert before + 1 == machine.requests.total() > 10
    assert "lacks" not in machine.told


def test_a_lost_store_fails_only_its_months_until_it_is_accepted(machine):
    machine.serve(10, usage_db="usage.db")
    remove_files(machine)
    assert (1, 0) == machine.report()

    machine.serve(5, usage_db="usage.db")
    assert ((1, 5), 0) == (machine.report(), machine.report("--month", "2999-01")[0])
    with pytest.raises(IncompleteReportError, match="deleted, emptied or replaced"):
        machine.start(usage_db="usage.db").provider.report()

    assert 0 == machine.run("usage", "accept").exit_code
    assert (0, 5) == machine.report()


def test_a_store_that_comes_back_closes_its_gap(machine):
    machine.serve(10, namespace="shop", usage_db="volume.db")
    Path("volume.db").rename("unmounted")
    machine.serve(5, namespace="shop")
    assert (1, 5) == machine.report()

    Path("unmounted").rename("volume.db")
    assert (15, (0, 30)) == (machine.serve(20, namespace="shop"), machine.report())


@pytest.mark.parametrize("pattern", ["usage.db*", "usage.db", "usage.db-wal"])
def test_a_running_worker_writes_a_deleted_file_again(machine, pattern):
    app = machine.start(usage_db="usage.db", trust_keys=True)
    assert 10 == app.served(10)
    remove_files(machine, pattern)
    time.sleep(0.01)
    assert 10 == app.served(10)
    app.stop()
    assert (10, (0, 30)) == (machine.serve(20, usage_db="usage.db", trust_keys=True), machine.report())


def test_a_file_that_was_moved_by_hand_is_whole_and_a_copy_that_is_left_behind_is_not(machine):
    machine.serve(10, usage_db="first.db")
    Path("first.db").rename("second.db")
    assert (5, (0, 15)) == (machine.serve(5, usage_db="second.db"), machine.report())

    shutil.copy("second.db", "third.db")
    assert (5, (0, 20)) == (machine.serve(5, usage_db="third.db"), machine.report())
    machine.serve(1, usage_db="second.db")
    machine.configure(usage_db="third.db")
    assert (1, 20) == machine.report()


def test_customers_that_are_known_by_their_key_keep_their_names(machine, store_server):
    assert [20, 10] == [machine.serve(20, trust_keys=True, **PLACES[place]) for place in ("default", "usage_db")]
    assert ((0, 30), 1) == (machine.report(), len(machine.requests))

    # Redis needs a secret of its own.
    machine.serve(1, trust_keys=True, redis_url=store_server.url)
    assert (1, 31) == machine.report()
    assert "the secret has changed" in machine.told


@pytest.mark.parametrize("has_redis", [False, True])
def test_an_app_starts_afresh_on_purpose(machine, store_server, has_redis):
    settings = {"redis_url": store_server.url} if has_redis else {"usage_db": "usage.db"}
    machine.serve(10)
    machine.serve(10, **settings)
    assert 0 != machine.run("usage", "reset").exit_code
    assert (0, 20) == machine.report()

    until(lambda: machine.run("usage", "reset", "--yes").exit_code == 0)
    assert (30, (0, 30)) == (machine.serve(35, **settings), machine.report())


def test_a_forgotten_customer_does_not_come_back_from_an_earlier_file(machine):
    for name in ("first.db", "second.db"):
        machine.serve(10, usage_db=name)
    assert 0 == machine.run("forget", "acme").exit_code
    assert b"id:acme" not in Path("first.db").read_bytes() + Path("second.db").read_bytes()
    assert (30, (0, 30)) == (machine.serve(35, usage_db="second.db"), machine.report())


def test_each_report_says_which_store_it_has_read_and_since_when(machine):
    machine.serve(1, usage_db="usage.db")
    for options in ([], ["--json"], ["--csv"], ["--db", "usage.db"]):
        told = machine.run("usage", *options).stderr
        assert f"read {Path('usage.db').absolute()}, which has recorded since 20" in told


def test_a_price_needs_a_place_and_the_line_of_the_message_brings_the_month_along(machine):
    machine.serve(20)
    with pytest.raises(ConfigError, match="E029") as refusal:
        machine.start(tier=PRICE)
    assert (1, True) == ((checked := machine.run("check")).exit_code, "E029" in checked.stdout)

    path = str(refusal.value).partition('usage_db = "')[2].partition('"')[0]
    assert (20, (0, 40)) == (machine.serve(20, tier=PRICE, usage_db=path), machine.report())
    assert 0 == machine.run("check").exit_code


def test_a_price_cannot_be_added_to_a_running_app_without_a_place(machine):
    app = machine.start()
    with pytest.raises(ConfigError, match="E029"):
        app.provider.update(tiers={"default": {"overage": "allow", "overage_price": 1}})


def test_flask_refuses_a_price_without_a_place_before_its_first_request(machine):
    from flask import Flask

    from flask_ezthrottle import FairQueue

    machine.configure(tier=PRICE)
    with pytest.raises(ConfigError, match="E029"):
        FairQueue(Flask("shop"))
    # A script that reads the report is no server.
    Provider().close()


@pytest.mark.parametrize("was_left_open", [False, True])
def test_a_umask_of_0_records_usage(machine, was_left_open):
    usual = os.umask(0)
    try:
        if was_left_open:
            (machine.root / "state" / "ezthrottle").mkdir(parents=True)
        machine.serve(10)
    finally:
        os.umask(usual)
    assert (0, 10) == machine.report()
    assert str(machine.root / "state") in machine.told


def test_releases_that_link_to_one_file_share_its_secret(machine):
    served = []
    for folder in ("releases/1", "releases/2"):
        (machine.root / folder).mkdir(parents=True)
        (machine.root / folder / "usage.db").symlink_to(machine.root / "shared.db")
        served.append(machine.serve(20, folder, usage_db="usage.db", trust_keys=True))
    assert ([20, 10], (0, 30)) == (served, machine.report())
