"""The counts of quotas with a key outlast a worker of the latest release that uses the same file or Redis."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import httpx
import pytest
from werkzeug.test import Client

from ezthrottle_provider import Provider, WSGIFairQueue, take_quota
from ezthrottle_provider.testing import RedisServer
from testsupport.helpers import until

from .programs import LISTENS, TIMEOUT_S, Programs

APP = str(Path(__file__).with_name("an_app.py"))


def login(environ, start_response):
    take_quota(environ, {"logins": 1}, key="ada@example.com", quota="2/hour")
    start_response("200 OK", [])
    return [b""]


@pytest.mark.parametrize("has_redis", [True, False])
def test_a_key_keeps_its_count_through_a_rollback(
    programs: Programs, released: Path, store_server: RedisServer, tmp_path: Path, has_redis: bool
) -> None:
    options = {"secret": "s" * 32, "usage_db": str(tmp_path / "usage.db"), "tiers": {"counted": {"quota": "1/year"}}}
    if has_redis:
        options |= {"redis_url": f"{store_server.url}?socket_timeout=1", "namespace": store_server.fresh_namespace()}

    def log_in(times: int) -> list[int]:
        with closing(Provider(**options)) as provider:
            client = Client(WSGIFairQueue(login, provider=provider))
            return [client.post("/", buffered=True).status_code for _ in range(times)]

    assert [200] == log_in(1)

    old = programs.start(released, APP, json.dumps(options), str(tmp_path / "book"))
    until(lambda: old.finds(LISTENS))
    with httpx.Client(timeout=TIMEOUT_S, headers={"x-api-key": "counted"}, verify=False) as client:
        assert [200, 429] == [client.get(str(old.finds(LISTENS))).status_code for _ in range(2)]
    assert [200] == log_in(1)
    old.terminate()
    until(lambda: not old.runs)

    assert [429] == log_in(1)
    assert "Traceback" not in old.output
