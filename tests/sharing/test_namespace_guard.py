"""An app without a namespace neither starts nor shares beside running workers that have another secret."""

import subprocess
import sys
from contextlib import ExitStack

import httpx
import psutil
import pytest

from testsupport.helpers import until
from testsupport.redis_servers import Proxy
from testsupport.small_apps import GUNICORN, WAITRESS, serving, write_app

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("state_dir")]


@pytest.fixture
def configure(tmp_path, own_server, monkeypatch):
    def configure(name, url=own_server.url):
        """Give the next process the secret of this app, and return its folder."""
        monkeypatch.setenv("EZTHROTTLE_REDIS_URL", url)
        monkeypatch.setenv("EZTHROTTLE_SECRET", name * 8)
        monkeypatch.setenv("EZTHROTTLE_TIERS__UNVERIFIED__QUOTA", "2/year")
        write_app(tmp_path / name / "main.py", name)
        return tmp_path / name

    return configure


def error_at_start(folder):
    return subprocess.run([sys.executable, "main.py"], cwd=folder, capture_output=True, text=True, check=False).stderr


def statuses(server):
    return [httpx.get(server.url, timeout=60).status_code for _ in range(3)]


def test_the_later_app_starts_only_with_a_namespace(configure, own_server, monkeypatch):
    with serving(configure("shop"), f"{GUNICORN} main:app") as shop:
        statuses(shop)
        until(lambda: own_server.ask("HLEN", "ez:{default}:status"))
        assert "" == error_at_start(configure("shop"))
        assert "E028 inbound.namespace" in error_at_start(configure("blog"))
        for namespace in ("blog", "default"):
            monkeypatch.setenv("EZTHROTTLE_NAMESPACE", namespace)
            assert "" == error_at_start(configure("blog"))
        # The status of an idle worker that is killed lasts for a minute.
        shop.process.terminate()
        until(lambda: psutil.STATUS_ZOMBIE == shop.process.status())

    monkeypatch.delenv("EZTHROTTLE_NAMESPACE")
    until(lambda: not error_at_start(configure("blog")))


@pytest.mark.parametrize("command", [WAITRESS, f"{GUNICORN} -k gunicorn_ezthrottle.FairWorker"])
def test_an_app_that_has_started_first_but_serves_later_does_not_share(configure, own_server, command):
    with ExitStack() as stack:
        proxy = stack.enter_context(Proxy(*own_server.address))
        folder = configure("blog", f"redis://127.0.0.1:{proxy.address[1]}/0")
        shop_folder = folder.with_name("shop")
        proxy.refuse()
        blog = stack.enter_context(serving(folder, f"{command} main:app"))
        httpx.get(blog.url + "/health", timeout=60)
        configure("shop")
        shop = stack.enter_context(serving(shop_folder, f"{WAITRESS} main:app"))
        assert [200, 200, 429] == statuses(shop)
        until(lambda: own_server.ask("HLEN", "ez:{default}:status"))

        proxy.pass_through()
        assert [200, 200, 429] == statuses(blog)
        until(lambda: any("E028" in log.read_text() for log in folder.glob("*.log")))
        assert 1 == own_server.ask("HLEN", "ez:{default}:status")
