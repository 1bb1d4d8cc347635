"""A request that waits at one of the app's pools is shown as waiting, under its customer, and is not blamed."""

import pytest

from ezthrottle_provider.dashboard.local_source import View
from ezthrottle_provider.instrumentation import AppPoolSnapshot, PlacesHeld
from ezthrottle_provider.monitor.culprits import culprit_of, main_holders
from tests.dashboard.visits import visit_with_token
from testsupport.dashboard.pooled_app import PooledApp

pytestmark = pytest.mark.usefixtures("state_dir")

BUSY = ("acme", "globex", "initech", "umbrella")


def rows_of(view: View) -> dict[str, tuple[int, int]]:
    return {row.customer: (row.in_flight, row.waiting) for row in view.customers if row.in_flight or row.waiting}


async def fill_pool(app: PooledApp) -> None:
    for name in BUSY:
        await app.send(name)


async def test_the_first_flood_of_a_key_waits_at_the_reserve_under_its_customer() -> None:
    async with PooledApp(size=8) as app:
        await app.send("ben", 20)
        view = app.view_after(3)
        body = visit_with_token(app.provider.page(), "/").body.decode()
        snapshot = app.provider.snapshot()

    assert (6, 14, 3.0) == (view.running, view.waiting, view.longest_wait_s)
    assert {"id:ben": (6, 14)} == rows_of(view)
    assert ("id:ben", 1.0) == (view.customers[0].customer, view.customers[0].use)
    assert (6, 14) == (view.charts[0][-1].running, view.charts[0][-1].waiting)
    assert "the rest of database is kept for others" in body
    # The released figures are those of the queue.
    assert (20, 0, 0.0) == (snapshot.pools[0].in_flight, snapshot.pools[0].waiting, snapshot.within_share_wait_s)


async def test_the_load_of_a_keys_first_requests_stays_with_their_customer_when_they_end() -> None:
    async with PooledApp(size=8) as app:
        await app.send("ben", 20)
        app.view_after(3)
        app.clock.advance(0.5)
        await app.release()
        await app.send("ben")
        assert {"id:ben": 1.0} == {row.customer: row.use for row in app.view_after(3).customers if row.use}


async def test_requests_that_the_app_names_no_customer_for_stay_under_their_address() -> None:
    async with PooledApp(size=8) as app:
        await app.send("nobody", 3)
        assert {"ip:203.0.113.9": (3, 0)} == rows_of(app.view_after(1))


@pytest.mark.parametrize("permits", [1, 3])
async def test_a_victim_at_a_full_pool_waits_once_however_many_of_its_tasks_do(permits: int) -> None:
    async with PooledApp(size=4) as app:
        await fill_pool(app)
        await app.send("anna", permits=permits)
        view = app.view_after(3)
        body = visit_with_token(app.provider.page(), "/").body.decode()
        assert 3.0 == app.provider.snapshot().within_share_wait_s

        await app.release()
        assert (0, 0.0) == (app.view_after(1).waiting, app.provider.snapshot().within_share_wait_s)

    assert (4, 1) == (view.running, view.waiting)
    assert (0, 1) == rows_of(view)["id:anna"]
    assert "nothing is free in database" in body
    assert "requests wait up to 3.0 s" == view.findings[0].text


@pytest.mark.parametrize(("size", "blamed"), [(4, set()), (200, {"id:anna"})], ids=["they wait", "they hang"])
async def test_a_customer_is_blamed_for_stalled_requests_only_if_they_do_not_wait_at_a_pool(
    size: int, blamed: set[str]
) -> None:
    async with PooledApp(size=size, max_concurrent=200) as app:
        for _ in range(30):
            await app.send("anna", 2)
            app.clock.advance(0.05)
            await app.release()
            app.view_after(1)

        await fill_pool(app)
        await app.send("anna", 20)
        view = app.view_after(20)
    assert blamed == {culprit_of(finding) for finding in view.findings} - {""}


@pytest.mark.parametrize(("waiting", "blamed"), [(20, []), (0, ["id:anna"])])
def test_a_customer_is_not_blamed_for_the_threads_in_which_it_waits_for_a_connection(
    waiting: int, blamed: list[str]
) -> None:
    others = tuple(PlacesHeld(customer=name, route="", held=1, longest_s=5.0) for name in BUSY)
    in_threads = PlacesHeld(customer="id:anna", route="", held=20, longest_s=4.0)
    at_database = PlacesHeld(customer="id:anna", route="", waiting=waiting)
    threads = AppPoolSnapshot(name="AnyIO threads", size=40, in_use=24, waiting=0, holders=(in_threads, *others))
    database = AppPoolSnapshot(name="psycopg pool", size=4, in_use=4, waiting=waiting, holders=(*others, at_database))
    assert blamed == [holder.customer for holder in main_holders([threads, database])]
