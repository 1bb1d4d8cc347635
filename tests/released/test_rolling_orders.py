"""The jobs of an order key stay in order through a deploy."""

from pathlib import Path

import pytest
from aiohttp import web

from ezthrottle_provider import EZThrottle
from testsupport.helpers import until
from testsupport.outbound.fake_api import api
from testsupport.redis_servers import RedisServer

from .programs import Programs
from .traffic import CONFIG

pytestmark = pytest.mark.extended


async def answer(request: web.Request) -> web.Response:
    return web.Response(status=401 if request.path == "/bad" else 200)


@pytest.mark.parametrize("store", ["file", "redis"])
def test_an_order_key_that_a_released_worker_has_stopped_goes_on_in_order_with_a_newer_one(
    programs: Programs, released: Path, tmp_path: Path, store_server: RedisServer, store: str
) -> None:
    url = store_server.url if store == "redis" else f"sqlite:///{tmp_path}/jobs.db"
    config = tmp_path / "ezthrottle.toml"
    config.write_text(CONFIG.format(url=url, namespace=store_server.fresh_namespace()))
    with api() as destination:
        destination.always = answer
        paths = ["/a1", "/a2", "/bad", "/a3", "/a4"]
        jobs = [{"url": destination.url + path, "order_key": "k", "order_stops": True} for path in paths]
        with EZThrottle(config=config, idle=True) as client:
            ids = [receipt["job_id"] for receipt in client.submit_many(jobs)]
        old = programs.command(released, "worker")
        until(lambda: "/bad" in destination.paths)
        old.terminate()
        until(lambda: not old.runs)
        with EZThrottle(config=config) as client:
            assert (401, ids[2]) == (client.wait(ids[2], 30).status_code, client.status(ids[3]).waits_for)
            assert paths[:3] == destination.paths
            assert 1 == client.release([ids[2]])
            assert client.wait(ids[4], 30).ok
    assert paths == destination.paths
