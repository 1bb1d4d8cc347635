"""Customers take turns at each kind of pool, with nothing set, and no way of leaving loses a place."""

import asyncio
import gc
import os
import re
import subprocess
import sys
import time

import psycopg_pool
import pytest
import sqlalchemy

from ezthrottle_provider import ASGIFairQueue, Customer, FairSemaphore, Provider, set_customer
from ezthrottle_provider.metrics import PrometheusHook
from ezthrottle_provider.testing import FakeClock
from tests.integrations.app_pools.pools import HEAVY_PLACES, KINDS, SIZE, Service, create_engine
from testsupport.helpers import ROOT, soon
from testsupport.inbound.asgi_calls import Exchange, hello

ON_SQLITE = "SQLAlchemy on SQLite"
every_kind = pytest.mark.parametrize("kind", KINDS)


def kinds(*names):
    return pytest.mark.parametrize("kind", names)


@pytest.fixture
async def serve(request, kind, tmp_path, state_dir):
    """Return a function that opens a pool of the test's kind, and then puts the middleware in front of it."""
    needs_server = kind not in (ON_SQLITE, "FairSemaphore")
    url = request.getfixturevalue("postgres_url") if needs_server else f"sqlite:///{tmp_path}/db"
    services = []

    async def start(timeout_s=120.0, **options):
        pool = KINDS[kind]()
        await pool.open(url, timeout_s)
        # The clock stands still, so that the pool stays a new one however slow the machine is.
        services.append(Service(pool, **{"clock": FakeClock(), **options}))
        return services[-1]

    yield start
    for service in services:
        await service.finish()
        await service.pool.close()
        service.provider.close()


@every_kind
async def test_a_quiet_customer_gets_a_connection_beside_one_that_asks_for_all(serve):
    service = await serve()
    flood = await service.flood()

    assert 200 == await service.get("/items", b"quiet")
    assert HEAVY_PLACES == service.holding
    await service.assert_no_place_is_lost()
    assert ([200] * SIZE, []) == ([exchange.status for exchange in flood], service.errors)


@every_kind
@pytest.mark.parametrize("timeout_s", [None, float("inf")])
async def test_requests_wait_at_a_pool_without_a_timeout(serve, kind, timeout_s):
    if timeout_s is None and "psycopg" in kind:
        pytest.skip("psycopg_pool needs a number")
    service = await serve(timeout_s)
    flood = await service.flood(number=2 * SIZE)

    await service.assert_no_place_is_lost()
    assert ([200] * 2 * SIZE, []) == ([exchange.status for exchange in flood], service.errors)


@every_kind
@pytest.mark.parametrize("options", [{"fair_pools": False}, {"enforce": False}, {"reserve": False}], ids=str)
async def test_control_with_a_setting_that_turns_it_off_the_heavy_customer_takes_all(serve, options):
    service = await serve(**options)
    service.start("/hold", b"heavy", SIZE)
    await soon(lambda: service.holding == SIZE)


@every_kind
async def test_switching_the_queue_off_lets_the_waiting_requests_have_the_reserve(serve):
    service = await serve()
    await service.flood()
    service.provider.off()
    await soon(lambda: service.holding == SIZE)


@every_kind
async def test_a_customer_gets_all_once_it_has_been_alone_for_a_minute(serve):
    clock = FakeClock()
    service = await serve(clock=clock)
    await service.get("/items", b"heavy")
    clock.advance(60.0)
    service.start("/hold", b"heavy", SIZE)
    await soon(lambda: service.holding == SIZE)


@every_kind
async def test_code_outside_requests_and_exempt_paths_may_use_the_reserve(serve):
    service = await serve()
    await service.flood()
    async with service.connection():
        assert 200 == await service.get("/health", b"a prober's token")
    assert [] == service.errors


@every_kind
async def test_a_request_that_holds_a_connection_gets_a_second_one_from_the_reserve(serve):
    service = await serve()
    await service.flood("/twice")
    await service.assert_no_place_is_lost()
    assert [] == service.errors


@every_kind
@pytest.mark.parametrize("is_gathered", [False, True], ids=["nested", "gathered"])
async def test_a_lone_request_gets_all_connections_at_once(serve, is_gathered):
    service = await serve(timeout_s=20.0, clock=time.monotonic)
    pool = service.pool

    async def import_rows(scope, receive, send):
        if is_gathered:
            connections = await asyncio.gather(*(pool.take() for _ in range(SIZE)))
        else:
            connections = [await pool.take() for _ in range(SIZE)]
        for connection in connections:
            await pool.give_back(connection)
        await hello(scope, receive, send)

    service.app.app = import_rows
    assert 200 == await service.get("/import", b"heavy")


@every_kind
async def test_a_timeout_raises_the_pools_own_error(serve, kind):
    service = await serve(timeout_s=0.3)
    for _ in range(HEAVY_PLACES):
        held = service.holding
        service.start("/hold", b"heavy")
        await soon(lambda held=held: service.holding > held)
    await service.get("/hold", b"heavy")

    [error] = service.errors
    assert service.pool.timeout_error is type(error)
    assert "asyncpg" in kind or "0.3" in str(error)
    await service.assert_no_place_is_lost()


@every_kind
async def test_before_its_timeout_a_request_takes_what_nobody_else_has_needed(serve):
    clock = FakeClock()
    service = await serve(timeout_s=10.0, clock=clock)
    await service.flood(number=SIZE - 1)
    # A thread is in the line a moment before it reads the clock, which it has done once the queue knows of its wait.
    await soon(lambda: service.known_waits == 1)
    clock.advance(5.0)
    await soon(lambda: service.holding == SIZE - 1)
    assert 200 == await service.get("/items", b"quiet")


@kinds("async SQLAlchemy", "async psycopg", "asyncpg", "FairSemaphore")
async def test_only_one_of_many_waiters_keeps_a_timer(serve):
    service = await serve(timeout_s=1e6)
    await service.flood(number=100)
    loop = asyncio.get_running_loop()
    near = [timer for timer in loop._scheduled if not timer.cancelled() and timer.when() < loop.time() + 10]
    # The gate and the library have a few of their own.
    assert len(near) < 5


@kinds("async SQLAlchemy", "async psycopg", "asyncpg", "FairSemaphore")
async def test_cancelling_requests_that_hold_or_wait_loses_no_place(serve):
    service = await serve()
    await service.flood()
    for task in service.tasks:
        task.cancel()
    await service.assert_no_place_is_lost()


@every_kind
async def test_a_broken_connection_gives_its_place_back(serve):
    service = await serve()
    await service.get("/items", b"quiet")
    for _ in range(3):
        await service.pool.ruin(await service.pool.take())
    await service.assert_no_place_is_lost()


# -- SQLAlchemy


def in_request(service, action, key=b"quiet"):
    """Run a function for a request, and return what it returns."""
    results = []

    async def app(scope, receive, send):
        results.append(await service.pool.call(action, scope))
        await hello(scope, receive, send)

    async def run():
        await Exchange(key=key).through(ASGIFairQueue(app, provider=service.provider))
        return results[0]

    return run()


@kinds(ON_SQLITE, "SQLAlchemy")
async def test_a_detached_or_leaked_connection_gives_its_place_back(serve):
    service = await serve()
    engine = service.pool.engine

    def detach(scope):
        with engine.connect() as connection:
            connection.detach()

    def leak(scope):
        scope["state"]["connection"] = engine.connect()

    await in_request(service, detach)
    await in_request(service, leak)
    await soon(lambda: gc.collect() is not None and not service.counted.in_use)
    await service.assert_no_place_is_lost()


@kinds(ON_SQLITE)
async def test_a_connection_that_cannot_be_opened_gives_its_place_back(serve):
    service = await serve()

    def refuse(*arguments):
        raise ConnectionError

    sqlalchemy.event.listen(service.pool.engine, "connect", refuse)
    for _ in range(SIZE + 1):
        await service.get("/items", b"quiet")
    sqlalchemy.event.remove(service.pool.engine, "connect", refuse)

    assert {ConnectionError} == set(map(type, service.errors))
    await service.assert_no_place_is_lost()


@kinds(ON_SQLITE)
@pytest.mark.parametrize(
    "dispose", [lambda engine: engine.dispose(), lambda engine: engine.pool.dispose()], ids=["engine", "pool"]
)
async def test_after_dispose_all_places_are_free_and_nobody_waits_for_the_old_ones(serve, dispose):
    service = await serve()
    await service.flood()
    old_pool = service.pool.engine.pool
    dispose(service.pool.engine)
    await soon(lambda: service.holding == SIZE)

    await service.finish()
    old_pool.dispose()
    await service.assert_no_place_is_lost()


@kinds(ON_SQLITE)
@pytest.mark.filterwarnings("ignore:.*use of fork\\(\\) may lead to deadlocks:DeprecationWarning")
async def test_a_forked_process_does_not_count_the_places_of_its_parent(serve):
    service = await serve()
    await service.flood()
    if not (child := os.fork()):
        os._exit(
            service.provider.runtime.app_pools.snapshots()[0].in_use
            + service.provider.runtime.app_pools.snapshots()[0].waiting
        )
    assert (child, 0) == await asyncio.to_thread(os.waitpid, child, 0)


@kinds(ON_SQLITE)
async def test_a_blocking_call_in_the_event_loop_does_not_wait_for_the_reserve(serve):
    """Those who hold the places need the event loop to return them."""
    service = await serve()
    for _ in range(HEAVY_PLACES):
        service.start("/hold", b"heavy")
    await soon(lambda: service.holding == HEAVY_PLACES)

    async def app(scope, receive, send):
        service.pool.engine.connect().close()
        await hello(scope, receive, send)

    assert 200 == (await Exchange(key=b"heavy").through(ASGIFairQueue(app, provider=service.provider))).status


@pytest.mark.parametrize(
    "options", [{"max_overflow": -1}, {"pool_size": 0}, {"poolclass": sqlalchemy.pool.NullPool}], ids=str
)
async def test_a_pool_without_a_limit_is_left_alone(tmp_path, options):
    if "pool_size" in options and sqlalchemy.__version__.startswith("1."):
        pytest.skip("max_overflow still limits such a pool")
    engine = create_engine(f"sqlite:///{tmp_path}/db", **options)

    async def app(scope, receive, send):
        engine.connect().close()
        await hello(scope, receive, send)

    queue = ASGIFairQueue(app)
    await Exchange().through(queue)
    engine.dispose()
    assert () == queue.provider.snapshot().app_pools


# -- psycopg


@kinds("psycopg", "async psycopg")
async def test_a_larger_pool_serves_those_who_wait(serve):
    service = await serve()
    await service.flood()
    await service.pool.resize(2 * SIZE)
    await soon(lambda: service.holding == SIZE)
    assert 2 * SIZE == service.counted.size


@kinds("psycopg", "async psycopg")
async def test_those_who_wait_are_in_the_statistics_and_learn_that_the_pool_is_closed(serve):
    service = await serve()
    await service.flood(number=HEAVY_PLACES + 1)
    assert 1 == service.pool.pool.get_stats()["requests_waiting"]

    closed = service.pool.pool.close()
    if closed is not None:
        await closed
    await soon(lambda: service.errors)
    assert [psycopg_pool.PoolClosed] == list(map(type, service.errors))


@kinds("async psycopg")
async def test_max_waiting_holds(serve):
    service = await serve()
    service.pool.pool.max_waiting = 1
    await service.flood(number=HEAVY_PLACES + 1)
    for key in (b"second", b"third", b"fourth"):
        service.start("/hold", key, 1)
    await soon(lambda: service.errors)
    assert [psycopg_pool.TooManyRequests] == list(map(type, service.errors))


# -- who holds the places


@kinds(ON_SQLITE)
async def test_the_snapshot_the_metrics_the_dashboard_and_the_log_say_who_holds_the_pool(serve, caplog):
    clock = FakeClock()
    service = await serve(clock=clock, trust_keys=False, resolve=Customer)
    await service.flood(number=HEAVY_PLACES + 1)
    clock.advance(3.0)

    [holder] = service.counted.holders
    assert ("id:heavy", "GET /hold", 6, 3.0, 1) == tuple(getattr(holder, name) for name in holder.__slots__)
    metrics, _ = PrometheusHook(snapshot=service.provider.snapshot).render()
    assert b'_customer_places{customer="id:heavy",pool="SQLAlchemy pool",route="GET /hold"} 6.0' in metrics
    assert b'_app_pool_size{pool="SQLAlchemy pool"} 8.0' in metrics

    page = await Exchange("/").through(service.provider.page(authorize=lambda scope: True))
    assert b"SQLAlchemy pool: 6 of 8 in use" in page.body
    await soon(lambda: "W056" in caplog.text)
    assert "(6 of 8 in use, 1 waiting): heavy holds 6 on GET /hold, for up to" in caplog.text


@pytest.mark.slow
@kinds("FairSemaphore")
async def test_status_adds_up_the_pools_of_all_processes(serve, store_server):
    namespace = store_server.fresh_namespace()
    options = {"redis_url": store_server.url, "secret": "s" * 32, "namespace": namespace, "clock": time.monotonic}
    services = [await serve(trust_keys=False, resolve=Customer, **options) for _ in range(2)]
    for service in services:
        await service.flood(number=HEAVY_PLACES)

    command = [sys.executable, "-c", "from ezthrottle_provider.cli import main; main()", "status"]
    command += ["--redis-url", store_server.url, "--namespace", namespace]
    for _ in range(20):
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
        if "12 of 16" in done.stdout:
            break
    assert "GPU 12 of 16 id:heavy GET /hold 12" in " ".join(done.stdout.split()), done


async def test_a_place_counts_for_the_customer_that_the_app_has_named_also_in_a_task_after_the_response():
    gpu = FairSemaphore(4)
    release = asyncio.Event()
    tasks = []

    async def work():
        async with gpu:
            await release.wait()

    async def app(scope, receive, send):
        set_customer(scope, "acme")
        tasks.append(asyncio.create_task(work()))
        await hello(scope, receive, send)

    queue = ASGIFairQueue(app)
    await Exchange("/render", key=b"a secret key").through(queue)
    await soon(lambda: queue.provider.snapshot().app_pools)
    [pool] = queue.provider.snapshot().app_pools
    release.set()
    await asyncio.gather(*tasks)
    assert [("id:acme", "GET /render")] == [(row.customer, row.route) for row in pool.holders]


@pytest.mark.parametrize("arguments", [{"size": 0}, {"size": 1.5}, {"size": 1, "timeout": -1}], ids=str)
def test_a_semaphore_refuses_invalid_arguments(arguments):
    with pytest.raises(ValueError, match="must be"):
        FairSemaphore(**arguments)


def test_a_semaphore_limits_threads_outside_requests():
    Provider()
    gpu = FairSemaphore(1, name="GPU", timeout=0.01)
    with gpu, pytest.raises(TimeoutError, match="GPU"), gpu:
        pass
    with gpu:
        assert "1 of 1 in use, 0 waiting" in repr(gpu)


# -- connecting the adapters


def run_program(name, *arguments):
    command = [sys.executable, "-m", "tests.integrations.app_pools.programs", name, *map(str, arguments)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert 0 == done.returncode, done.stderr
    return done


@pytest.mark.slow
def test_an_app_without_these_libraries_imports_none_of_them():
    assert "[]" == run_program("imported_libraries").stdout.strip()


@pytest.mark.slow
def test_a_library_that_is_imported_after_the_middleware_is_served(tmp_path):
    assert "SQLAlchemy pool 15" == run_program("late_import", tmp_path).stdout.strip()


@pytest.mark.slow
def test_a_connection_that_was_taken_before_the_middleware_is_no_place_until_it_is_back(tmp_path):
    assert ["13", "15"] == run_program("early_connections", tmp_path).stdout.split()


@pytest.mark.slow
def test_a_library_whose_internals_differ_stays_untouched_and_the_log_says_so_once(tmp_path):
    done = run_program("unknown_version", tmp_path)
    assert ("untouched", 1) == (done.stdout.strip(), done.stderr.count("W057"))
    assert "The oldest known is 1.4" in done.stderr


@pytest.mark.slow
def test_the_setting_leaves_all_libraries_untouched():
    assert "untouched" == run_program("turned_off").stdout.strip()


@pytest.mark.slow
@pytest.mark.parametrize("switched_off", [(), ("fair_pools",)])
def test_the_manual_lists_each_method_that_is_replaced_with_its_switch(switched_off):
    _, table = (ROOT / "docs/known-limits.md").read_text(encoding="utf-8").split("## What is replaced")
    rows = [row.split("|") for row in table.splitlines() if row.startswith("| ")]
    cells = [methods for _, methods, _, switch, _ in rows if not any(name in switch for name in switched_off)]
    listed = re.findall(r"`(\w+\.\w+)`", " ".join(cells))
    assert sorted(listed) == run_program("replaced_methods", *switched_off).stdout.split()


@pytest.mark.slow
@pytest.mark.parametrize("switch", ["enabled", "fair_pools", "enforce", "off"])
def test_a_semaphore_in_a_sync_dependency_does_not_lock_up_an_app_whose_queue_is_switched_off(switch):
    assert ["100", "100"] == run_program("semaphore_in_dependency", switch).stdout.split()


@pytest.mark.slow
def test_greenlets_take_turns(tmp_path):
    assert "quiet is served beside 6" == run_program("under_gevent", tmp_path).stdout.strip()
