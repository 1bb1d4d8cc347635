"""Every command finds the app's config in the same way, and reports success only if it has reached the app."""

import os
import subprocess
from contextlib import closing

import pytest
from click.testing import CliRunner

from ezthrottle_provider import Customer, Provider
from ezthrottle_provider.cli import main
from testsupport.helpers import until
from testsupport.inbound.usage_rows import without_source
from testsupport.servers import EZTHROTTLE

SECRET = "s" * 32
MANAGE = 'import os\nos.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop")\n'


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(*arguments):
    """Django's settings can be loaded only once in a process."""
    environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    return subprocess.run([*EZTHROTTLE, *arguments], env=environment, capture_output=True, text=True, check=False)


def django_project(folder, settings):
    (folder / "manage.py").write_text(MANAGE)
    (folder / "shop.py").write_text(f"SECRET_KEY = 'k' * 50\n{settings}\n")


@pytest.mark.slow
def test_commands_use_the_setting_of_a_django_project(tmp_path, store_server):
    setting = {"redis_url": store_server.url, "namespace": store_server.fresh_namespace(), "usage_db": "usage.db"}
    django_project(tmp_path, f"EZTHROTTLE = {setting}")
    with closing(Provider(secret=SECRET, **setting)) as app:
        app.runtime.lifecycle.start_blocking()
        app.pause("acme")
        for arguments in (["off"], ["status"], ["usage"], ["forget", "acme"]):
            done = run(*arguments)
            # The usage report warns that this Redis does not persist.
            told = without_source(done.stderr).partition("warning: Redis does not persist")[0]
            assert (0, "using the setting EZTHROTTLE of shop\n") == (done.returncode, told), arguments
        until(lambda: app.runtime.current.is_off and not app.runtime.current.paused)


@pytest.mark.slow
def test_settings_that_cannot_be_loaded_do_not_stop_a_command_that_has_a_config(tmp_path):
    django_project(tmp_path, "raise KeyError('DATABASE_URL')")
    with closing(Provider(namespace="shop")):
        without, given = run("off"), run("off", "--namespace", "shop")
    assert (2, 0) == (without.returncode, given.returncode)
    assert "DATABASE_URL" in without.stderr and "its setting is left out" in given.stderr


def test_only_a_person_is_told_which_file_is_used(tmp_path):
    (tmp_path / "ezthrottle.toml").write_text('[inbound]\nusage_db = "usage.db"\n')
    with closing(Provider("ezthrottle.toml")) as provider:
        provider.usage("acme")
    told = [CliRunner().invoke(main, ["usage", *options]).stderr for options in ([], ["--json"], ["--csv"])]
    source = f"read {tmp_path / 'usage.db'}, which has recorded nothing\n"
    assert ["using ezthrottle.toml\n" + source, source, source] == told


@pytest.mark.parametrize("word", ["off", "on"])
@pytest.mark.parametrize("has_redis", [False, True])
def test_the_switch_fails_if_no_app_uses_its_store(store_server, word, has_redis):
    redis = {"redis_url": store_server.url} if has_redis else {}
    options = ["--redis-url", store_server.url] if has_redis else []
    used, unused = store_server.fresh_namespace(), store_server.fresh_namespace()
    with closing(Provider(namespace=used, secret=SECRET, **redis)):
        right, wrong = (CliRunner().invoke(main, [word, *options, "--namespace", name]) for name in (used, unused))
    assert (0, 2) == (right.exit_code, wrong.exit_code)
    assert f"there are no processes of the namespace {unused}" in wrong.stderr
    assert "switched" not in wrong.output


def test_forget_does_not_claim_to_have_reached_an_app_that_is_not_there():
    done = CliRunner().invoke(main, ["forget", "acme", "--namespace", "unused"])
    assert (1, True) == (done.exit_code, "there are no processes of the namespace unused" in done.stdout)


def test_forget_deletes_the_limits_of_an_operator(store_server):
    shared = {"redis_url": store_server.url, "namespace": store_server.fresh_namespace()}
    options = {"secret": SECRET, "resolve": Customer, **shared}
    with closing(Provider(**options)) as one, closing(Provider(**options)) as other:
        one.runtime.lifecycle.start_blocking()
        other.runtime.lifecycle.start_blocking()
        one.limit("cleo", weight=9)
        one.limit("ben", weight=2)
        until(lambda: len(other.runtime.controls.overrides.descriptions) == 2)
        command = ["forget", "cleo", "--redis-url", shared["redis_url"], "--namespace", shared["namespace"]]
        assert 0 == CliRunner().invoke(main, command).exit_code
        until(
            lambda: (
                {"ben"}
                == set(one.runtime.controls.overrides.descriptions)
                == set(other.runtime.controls.overrides.descriptions)
            )
        )


def test_a_strict_check_accepts_limits_for_each_member_of_a_shared_queue(tmp_path):
    shared = '[inbound]\nredis_url = "redis://127.0.0.1:1"\nsecret = "env:SECRET"\n'
    (tmp_path / "ezthrottle.toml").write_text(f"{shared}tiers.free = {{rps = 5, shared_queue = true}}\n")
    done = CliRunner().invoke(main, ["check", "--strict", "--no-import"], env={"SECRET": "0123456789abcdef" * 2})
    assert 0 == done.exit_code
