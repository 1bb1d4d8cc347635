"""Through Redis too, the customers of a shared queue have their own limits and their own rows in the status."""

import time

import pytest

from testsupport.helpers import until
from testsupport.redis_servers import OwnServer
from testsupport.sharing.status import overview_of
from testsupport.sharing.workers import Workers, with_long_timeouts

pytestmark = pytest.mark.slow

OPTIONS = {
    "tiers": {"free": {"shared_queue": True, "max_concurrent": 4}},
    "customers": {"free-1": {"tier": "free", "max_concurrent": 2}, "free-3": {"tier": "free", "rps": 20}},
}


def test_each_customer_has_its_limit_across_two_processes_and_is_named(server: OwnServer) -> None:
    namespace = server.fresh_namespace()

    def is_each_named() -> bool:
        overview = overview_of(server, namespace)
        is_paced = ["id:free-3"] == [row.customer for row in overview.rates]
        return is_paced and {"id:free-1", "id:free-2", "id:free-3"} == {row.customer for row in overview.customers}

    with Workers(2, url=with_long_timeouts(server.url), namespace=namespace, **OPTIONS) as workers:
        observer = workers.observer
        for number in (1, 2, 3):
            workers.clients(f"free-{number}", 4, service_us=50_000)
        until(lambda: (observer.running(1), observer.running(2)) == (2, 4), lambda: workers.run(0.01))
        until(lambda: min(len(observer.spans[number]) for number in (1, 3)) >= 10, lambda: workers.run(0.01))
        until(is_each_named, lambda: workers.run(0.05))

        assert {200} == {status for client in workers.stop() for status in client.statuses}
        assert (2, 4) == (observer.most[1], observer.most[2])


@pytest.mark.parametrize("own", [{}, {"max_concurrent": 2, "rps": 30}], ids=["alone", "with own limits"])
@pytest.mark.parametrize("total", [{"max_concurrent_total": 2}, {"rps_total": 40}], ids=["concurrency", "rate"])
def test_a_tier_has_its_limit_across_two_processes(server: OwnServer, total, own) -> None:
    tiers = {"free": {"shared_queue": True, **total, **own}}
    numbers = (1, 2, 3, 4)
    with Workers(2, url=with_long_timeouts(server.url), namespace=server.fresh_namespace(), tiers=tiers) as workers:
        observer = workers.observer
        began_at = time.monotonic()
        for number in numbers:
            workers.clients(f"free-{number}", 2, service_us=30_000)
        until(lambda: min(len(observer.spans[number]) for number in numbers) >= 10, lambda: workers.run(0.01))

        assert {200} == {status for client in workers.stop() for status in client.statuses}
        spans = [span for number in numbers for span in observer.spans[number]]
        assert 2 == len({span.worker for span in spans})
        if "rps_total" in total:
            assert len(spans) <= 40 * (time.monotonic() - began_at) + 3
        else:
            assert 2 == observer.most_of_all
