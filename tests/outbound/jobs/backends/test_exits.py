"""The engine inside its host program: interpreter exit, a start during an outage, gevent and forks."""

import asyncio
import json
import os
import subprocess
import sys
import threading
from typing import Any

import pytest

from ezthrottle_provider import AsyncEZThrottle
from ezthrottle_provider.errors import StoreInUseError
from ezthrottle_provider.outbound.jobs.parsing import parse
from ezthrottle_provider.outbound.jobs.threads import DaemonPool
from testsupport.helpers import until
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients, stores
from testsupport.redis_servers import OwnServer, find_server

pytestmark = pytest.mark.slow

ARGUMENTS = """
import json, sys
options, url = json.loads(sys.argv[1]), sys.argv[2]
"""

AT_EXIT = """
import asyncio, atexit, threading
from concurrent.futures import ThreadPoolExecutor
from ezthrottle_provider import AsyncEZThrottle, EZThrottle

options |= {"allow_private": True, "rps": 1000, "destinations": {"localhost": {"headers": lambda call: {"X-A": "b"}}}}
client = EZThrottle(**options)
second = AsyncEZThrottle(**options)

async def use_second():
    result = await second.queue_and_wait(url, timeout=60)
    return result.ok and (await second.status(result.job_id)).status == "completed" and bool(await second.list())

def work():
    try:
        ThreadPoolExecutor().submit(print)
    except RuntimeError:  # the control: Python's own pools are shut down
        workflow = client.queue_and_wait(url, on_success={"url": url + "/next"}, timeout=60)
        print(workflow.ok, asyncio.new_event_loop().run_until_complete(use_second()))

atexit.register(work)
threading.Thread(target=lambda: (threading.main_thread().join(), work())).start()
"""

GEVENT = """
from gevent import joinall, monkey, spawn
monkey.patch_all()
import asyncio, httpx, requests
from ezthrottle_provider import EZThrottle
from ezthrottle_provider.errors import EZThrottleError
from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.requests import EZThrottleAdapter

for arguments in (options, {"url": url}):
    try:
        EZThrottle(**arguments)
    except EZThrottleError as error:
        print("idle=True" in str(error))
with EZThrottle(**options, idle=True) as client:
    print(client.status(client.submit_job(url=url)["job_id"]).status)
shared = {"redis_url": options["store"]} if "namespace" in options else {}
session = requests.Session()
session.mount("http://", EZThrottleAdapter(rps=100, **shared))
for http in (session, httpx.Client(transport=EZThrottleTransport(rps=100, **shared))):
    print({call.value.status_code for call in joinall([spawn(http.get, url) for _ in range(5)])})
print(asyncio._get_running_loop())
"""


def run(program: str, options: dict[str, Any], url: str) -> list[str]:
    command = [sys.executable, "-c", ARGUMENTS + program, json.dumps(options), url]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert "Traceback" not in ended.stderr
    return ended.stdout.split()


@pytest.mark.extended
@stores("sqlite", "redis")
@pytest.mark.parametrize("prelude", ["sys.modules['uvloop'] = None", ""], ids=["asyncio", "uvloop"])
def test_jobs_run_after_main_thread_exits_and_in_atexit_handlers(
    store_config: dict[str, Any], destination: API, prelude: str
) -> None:
    assert ["True"] * 4 == run(prelude + AT_EXIT, store_config, destination.url.replace("127.0.0.1", "localhost"))


@pytest.mark.extended
def test_under_gevent_client_suggests_idle_mode_and_transports_work(
    store_config: dict[str, Any], destination: API
) -> None:
    assert ["True", "True", "queued", "{200}", "{200}", "None"] == run(GEVENT, store_config, destination.url)


def test_pool_runs_call_inline_when_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_to_start(thread: threading.Thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    with DaemonPool(1, "test") as pool:
        with monkeypatch.context() as exiting:
            exiting.setattr(threading.Thread, "start", fail_to_start)
            assert threading.get_ident() == pool.submit(threading.get_ident).result()
        assert threading.get_ident() != pool.submit(threading.get_ident).result()


def test_idle_client_rejects_direct_requests(clients: Clients, destination: API) -> None:
    with pytest.raises(RuntimeError, match="idle"):
        clients(idle=True).call(parse({"url": destination.url}), timeout=1)


async def test_client_created_during_redis_outage_starts_when_redis_returns(destination: API) -> None:
    with OwnServer(find_server()) as redis:
        options: dict[str, Any] = {"store": redis.url, "plaintext": True, "allow_private": True}
        redis.kill()
        async with AsyncEZThrottle(**options) as client:
            submitted = asyncio.ensure_future(client.submit_job(url=destination.url))
            await asyncio.sleep(0)
            # The submission waits, but the event loop does not.
            assert not submitted.done()
            redis.restart()
            await asyncio.to_thread(until, lambda: client._backend.target)  # type: ignore[union-attr]
            await asyncio.wait([submitted])
            # On a slow machine the submission has timed out.
            submitted.exception()
            assert (await client.queue_and_wait(destination.url, timeout=60)).ok


@stores("sqlite", "redis")
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_every_client_raises_the_same_error_in_a_forked_child(clients: Clients, destination: API) -> None:
    for client in (clients(), clients()):
        if not (child := os.fork()):
            try:
                client.submit_job(url=destination.url)
            except StoreInUseError as error:
                os._exit(isinstance(error, RuntimeError))
            finally:
                os._exit(0)
        assert 1 == os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
