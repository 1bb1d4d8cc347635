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
PYTEST = ["-m", "pytest", "-q", "-p", "no:cacheprovider", "--noconftest", "--disable-plugin-autoload"]


def run_twice_at_once(shop, source, arguments):
    (shop.folder / "test_app.py").write_text(source)
    command = [sys.executable, *arguments, "test_app.py"]
    options = {"cwd": shop.folder, "env": shop.environment(), "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    runs = [subprocess.Popen(command, text=True, **options) for _ in range(2)]
    outputs = [run.communicate()[0] for run in runs]
    assert [0, 0] == [run.returncode for run in runs], outputs


@pytest.mark.slow
@pytest.mark.parametrize(
    ("store", "source", "arguments"),
    [
        pytest.param("", WITH_CLIENT, PYTEST, id="a test client"),
        pytest.param("", WITH_CLIENT, [], id="a test client in a script"),
        pytest.param('usage_db = "usage.db"', WITH_CLIENT, PYTEST, id="a test client and usage_db"),
        pytest.param("", WITH_SERVER, PYTEST, id="a server that a test starts"),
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
def test_tests_with_a_usage_db_pass_twice(tmp_path):
    with Shop(tmp_path, 'usage_db = "usage.db"', amount=3) as shop:
        for _ in range(2):
            run_twice_at_once(shop, WITH_CLIENT, PYTEST)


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
