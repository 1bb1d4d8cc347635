"""Two different apps in one Redis namespace get a warning, but a deploy or a script gets none."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path

import httpx
import pytest

from ezthrottle_provider import Provider
from ezthrottle_provider.testing import RedisServer
from testsupport.helpers import until
from testsupport.small_apps import GUNICORN, WAITRESS, serving, write_app

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("state_dir")]


def test_only_another_app_gets_a_warning(
    tmp_path: Path, store_server: RedisServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("EZTHROTTLE_REDIS_URL", store_server.url)
    monkeypatch.setenv("EZTHROTTLE_NAMESPACE", store_server.fresh_namespace())
    monkeypatch.setenv("EZTHROTTLE_SECRET", "a secret that is only for this test")
    for folder, view in (("shop", "checkout"), ("next", "checkout"), ("blog", "articles")):
        write_app(tmp_path / folder / "main.py", view)
    with (tmp_path / "next/main.py").open("a") as file:
        file.write("def refund(): ...\ndef invoice(): ...\n")

    def start(folder: str, command: str) -> None:
        server = stack.enter_context(serving(tmp_path / folder, f"{command} main:app"))
        httpx.get(server.url, timeout=60)

    def sketches() -> list[bool]:
        return sorted(bool(status.app) for status in script.read_cluster_status().statuses.values())

    def is_noted() -> bool:
        return any("different apps" in note for note in script.read_cluster_status().notes)

    def is_logged() -> bool:
        return any("W051" in log.read_text() for log in tmp_path.glob("*/*.log"))

    with ExitStack() as stack:
        script = stack.enter_context(closing(Provider()))
        script.start_blocking()
        start("shop", WAITRESS)
        start("next", GUNICORN)
        until(lambda: sketches() == [False, True, True])
        assert (False, False) == (is_noted(), is_logged())

        start("blog", WAITRESS)
        until(is_logged)
        assert is_noted()
