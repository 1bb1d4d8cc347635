"""A user's tests pass however often they run, and never touch the counts of the app that runs beside them."""

import subprocess
import sys

import pytest

from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.inbound.quotas.ledger_file import usual_file
from tests.ledger.shops import Shop

WITH_CLIENT = """
import os
os.environ["SHOP"] = "Flask"
from tests.ledger.shop_site import app

def test_quota():
    responses = [app.test_client().post("/orders", headers={"x-api-key": "acme"}, buffered=True) for _ in range(4)]
    assert [response.status_code for response in responses] == [200, 200, 200, 429]

if __name__ == "__main__":
    test_quota()
"""
WITH_SERVER = """
import os, pathlib
from tests.ledger.shops import Shop

def test_quota():
    served = []
    for _ in range(2):
        with Shop(pathlib.Path.cwd(), "", 3) as shop:
            shop.environment = lambda home: dict(os.environ)
            shop.start("Flask on gunicorn", workers=2)
            served += [status for status, _, _ in shop.burst(2, "/orders", "acme")]
    assert sorted(served) == [200, 200, 200, 429]
"""
AS_UNITTEST = """
import unittest

class Quota(unittest.TestCase):
    def test_quota(self):
        check()

if __name__ == "__main__":
    unittest.main()
"""
# The runner's own process never imports this library.
IN_UNITTEST = WITH_SERVER.replace("test_quota", "check") + AS_UNITTEST
CLIENT_IN_UNITTEST = WITH_CLIENT.replace("test_quota", "check") + AS_UNITTEST
USAGE_DB = 'usage_db = "usage.db"'
DJANGO_SETTINGS = "SECRET_KEY = 'any'"
PYTEST = ["-m", "pytest", "-q", "-p", "no:cacheprovider", "--noconftest", "--disable-plugin-autoload"]


RUNNERS = {
    "pytest": [*PYTEST, "test_app.py"],
    "unittest": ["-m", "unittest"],
    "unittest.main": ["test_app.py"],
    "Django": ["-m", "django", "test", "--settings", "settings"],
}


def run_twice_at_once(shop, source, arguments):
    (shop.folder / "test_app.py").write_text(source)
    (shop.folder / "settings.py").write_text(DJANGO_SETTINGS)
    command = [sys.executable, *arguments]
    options = {"cwd": shop.folder, "env": shop.environment(), "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    runs = [subprocess.Popen(command, text=True, **options) for _ in range(2)]
    outputs = [run.communicate()[0] for run in runs]
    assert [0, 0] == [run.returncode for run in runs], outputs


@pytest.mark.slow
@pytest.mark.parametrize(
    ("store", "source", "arguments"),
    [
        pytest.param("", WITH_CLIENT, RUNNERS["pytest"], id="a test client"),
        pytest.param("", WITH_CLIENT, ["test_app.py"], id="a test client in a script"),
        pytest.param(USAGE_DB, WITH_CLIENT, RUNNERS["pytest"], id="a test client and usage_db"),
        pytest.param(USAGE_DB, CLIENT_IN_UNITTEST, RUNNERS["Django"], id="a test client and usage_db in Django"),
        *(pytest.param("", IN_UNITTEST, line, id=f"a server in {name}") for name, line in RUNNERS.items()),
        pytest.param(USAGE_DB, IN_UNITTEST, RUNNERS["pytest"], id="a server and usage_db in pytest"),
        pytest.param(USAGE_DB, IN_UNITTEST, RUNNERS["unittest"], id="a server and usage_db in unittest"),
    ],
)
def test_tests_pass_beside_a_running_app_and_leave_its_counts_alone(tmp_path, store, source, arguments):
    with Shop(tmp_path, store, amount=3) as shop:
        shop.start("Flask on gunicorn", workers=1)
        assert 2 == shop.post(shop.ports[0], "/orders", "acme")[1]

        run_twice_at_once(shop, source, arguments)

        assert 1 == shop.post(shop.ports[0], "/orders", "acme")[1]
        assert {"id:acme": 2} == shop.report()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("store", "source", "runner"),
    [(USAGE_DB, WITH_CLIENT, "pytest"), (USAGE_DB, IN_UNITTEST, "Django"), ("", IN_UNITTEST, "unittest")],
    ids=["a test client", "a server and usage_db", "a server"],
)
def test_tests_pass_twice(tmp_path, store, source, runner):
    with Shop(tmp_path, store, amount=3) as shop:
        for _ in range(2):
            run_twice_at_once(shop, source, RUNNERS[runner])


@pytest.mark.slow
def test_two_programs_that_run_in_one_folder_get_a_file_each_and_keep_it(tmp_path):
    with Shop(tmp_path, "", amount=3) as shop:
        for name in ("api", "maps"):
            (tmp_path / f"{name}.py").write_text("from tests.ledger.shop_site import app")
        for order, left in ((("api", "maps"), [2, 2]), (("maps", "api"), [1, 1])):
            found = []
            for name in order:
                shop.start("Flask on gunicorn", workers=2, module=name)
                found.append(shop.post(shop.ports[-1], "/orders", "acme")[1])
            shop.close()
            assert left == found


@pytest.fixture
def folders(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "lasting"))
    monkeypatch.setenv("TMPDIR", str(tmp_path / "temporary"))
    monkeypatch.chdir(tmp_path)

    def find(**options):
        return usual_file(InboundConfig(**options), None)

    return find


def test_each_app_has_a_file_of_its_own_that_all_its_releases_find(folders, tmp_path, monkeypatch):
    found = {}
    for folder in ("shop/releases/1", "shop/releases/2", "blog"):
        (tmp_path / folder).mkdir(parents=True)
        monkeypatch.chdir(tmp_path / folder)
        found[folder] = folders()

    assert found["shop/releases/1"] == found["shop/releases/2"] != found["blog"]
    assert {tmp_path / "lasting" / "ezthrottle"} == {path.parent for path in found.values()}


def test_a_folder_that_others_can_write_to_is_not_used(folders, tmp_path):
    lasting = folders().parent
    lasting.mkdir(parents=True)
    lasting.chmod(0o777)
    temporary = folders().parent
    assert tmp_path / "temporary" == temporary.parent

    temporary.mkdir(parents=True)
    temporary.chmod(0o777)
    assert folders() is None
