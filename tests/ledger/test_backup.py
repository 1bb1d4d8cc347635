"""``ezthrottle backup`` and ``restore`` cover the usage file."""

import shutil
from pathlib import Path

from ezthrottle_provider import EZThrottle

from .apps import machine

__all__ = ["machine"]

SETTINGS = {"usage_db": "usage.db", "trust_keys": True}


def lose_files():
    for path in Path.cwd().glob("usage.db*"):
        path.unlink()


def test_the_backup_of_a_stopped_app_restores_whole(machine):
    machine.serve(20, **SETTINGS)
    assert 0 == machine.run("backup", "copy.db").exit_code
    assert (0, 20) == machine.report("--db", "copy.db")
    assert 2 == machine.run("backup", "copy.db").exit_code == machine.run("restore", "copy.db").exit_code

    lose_files()
    assert 0 == machine.run("restore", "copy.db").exit_code
    assert (0, 20) == machine.report()
    assert (10, (0, 30)) == (machine.serve(20, **SETTINGS), machine.report())


def test_on_a_new_machine_it_brings_the_secret_and_says_what_it_may_lack(machine):
    app = machine.start(**SETTINGS)
    app.served(20)
    machine.run("backup", "copy.db")
    app.stop()
    lose_files()
    shutil.rmtree(machine.root / "state")

    machine.run("restore", "copy.db")
    assert (10, (1, 30)) == (machine.serve(20, **SETTINGS), machine.report())
    assert "restored from a backup" in machine.told


def test_the_log_of_the_lost_file_does_not_reach_the_restored_one(machine):
    app = machine.start(**SETTINGS)
    app.served(5)
    machine.run("backup", "copy.db")
    app.served(5)
    shutil.copy("usage.db-wal", "log")
    app.stop()
    Path("usage.db").unlink()
    Path("log").rename("usage.db-wal")

    machine.run("restore", "copy.db")
    assert (1, 5) == machine.report()


def test_it_is_added_to_a_file_that_the_app_has_begun_meanwhile(machine):
    machine.serve(20, **SETTINGS)
    machine.run("backup", "copy.db")
    lose_files()
    app = machine.start(**SETTINGS)
    assert (5, (1, 5)) == (app.served(5), machine.report())

    assert "20 requests added" in machine.run("restore", "copy.db").stdout
    assert (5, (0, 30)) == (app.served(10), machine.report())


def test_one_file_has_the_usage_and_the_jobs(machine, closed_url):
    machine.serve(20, **SETTINGS)
    with EZThrottle(store="sqlite:///jobs.db", idle=True, allow_private=True) as client:
        job_id = client.submit_job(url=closed_url)["job_id"]
    with Path("ezthrottle.toml").open("a") as config:
        config.write('\n[outbound]\nstore = "sqlite:///jobs.db"\n')
    assert "all usage and quota counts; 1 waiting job" in machine.run("backup", "copy.db").stdout

    lose_files()
    Path("jobs.db").unlink()
    assert 0 == machine.run("restore", "copy.db").exit_code
    assert (0, 20) == machine.report()
    assert job_id in machine.run("jobs", "list").stdout
    assert (False, False) == (b"ezthrottle_" in Path("jobs.db").read_bytes(), b"todo" in Path("usage.db").read_bytes())
