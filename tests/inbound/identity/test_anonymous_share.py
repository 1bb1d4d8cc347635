"""``unverified_share`` holds against a scraper with many addresses, however the app identifies its customers."""

import asyncio
import itertools
from collections import Counter
from dataclasses import dataclass, field

import pytest

from ezthrottle_provider import ASGIFairQueue, Customer, set_customer
from testsupport.marks import each_value_once, extended_except
from testsupport.virtual_time import VirtualLoop

pytestmark = pytest.mark.slow

WORK_S = 0.1
CAPACITY = 8
SCRAPES_FROM_S = 15.0
COUNTED_FROM_S = 30.0
END_S = 45.0
# With fewer connections, the customer has no request waiting when eight end together, and leaves its slots unused.
ALWAYS_WAITING = 20


async def resolve(key):
    return Customer(key) if key.startswith("customer") else None


@dataclass
class Simulation:
    """A busy customer, a scraper on 200 connections, and a new customer every three seconds; in virtual time."""

    sends_keys: bool = False
    changes_address: bool = False
    scraper_status: int = 200
    customer_connections: int = 8
    served: Counter = field(default_factory=Counter)
    first_requests: list = field(default_factory=list)  # (status, seconds)

    def run(self, **options):
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            self.clock = runner.get_loop().time
            self.database = asyncio.Semaphore(CAPACITY)
            self.numbers = itertools.count(1_000)
            self.queue = ASGIFairQueue(self.app, clock=self.clock, **{"max_concurrent": CAPACITY, **options})
            runner.run(self.send_all())
        return self

    @property
    def scraper_share(self):
        return self.served["scraper"] / self.served.total()

    async def app(self, scope, receive, send):
        customer = await resolve(dict(scope["headers"]).get(b"x-api-key", b"").decode())
        if customer:
            set_customer(scope, customer)
        async with self.database:
            await asyncio.sleep(WORK_S)
        if COUNTED_FROM_S <= self.clock() < END_S:
            self.served["customer" if customer else "scraper"] += 1
        await send({"type": "http.response.start", "status": 200 if customer else self.scraper_status})
        await send({"type": "http.response.body"})

    async def request(self, number, key, path="/orders"):
        messages = asyncio.Queue()
        headers = [(b"x-api-key", key.encode())] if key else []
        client = (f"10.0.{number // 256}.{number % 256}", 1)
        scope = {"type": "http", "method": "GET", "path": path, "headers": headers, "client": client}
        await self.queue(scope, asyncio.Queue().get, messages.put)
        return messages.get_nowait()["status"]

    async def send_all(self):
        customers = [self.work() for _ in range(self.customer_connections)]
        await asyncio.gather(*customers, *map(self.scrape, range(1, 201)), self.sign_up())

    async def work(self):
        while self.clock() < END_S:
            await self.request(0, "customer")
            await asyncio.sleep(0.001)

    async def scrape(self, connection):
        await asyncio.sleep(SCRAPES_FROM_S)
        while self.clock() < END_S:
            number = next(self.numbers)
            key = f"invented-{number}" if self.sends_keys else None
            await self.request(number if self.changes_address else connection, key, "/prices")
            await asyncio.sleep(0.3)

    async def sign_up(self):
        await asyncio.sleep(COUNTED_FROM_S)
        while (began := self.clock()) < END_S:
            number = next(self.numbers)
            status = await self.request(number, f"customer-{number}")
            self.first_requests.append((status, self.clock() - began))
            await asyncio.sleep(3.0)


SCRAPERS = {
    "no key": {},
    "invented keys": {"sends_keys": True},
    "invented keys and wrong paths": {"sends_keys": True, "scraper_status": 404},
    "a new address each time": {"changes_address": True},
    "a new address and key each time": {"changes_address": True, "sends_keys": True},
}


@pytest.mark.parametrize(("scraper", "limit"), each_value_once(SCRAPERS, [CAPACITY, "auto"]))
def test_a_scraper_with_many_addresses_leaves_customers_their_share(scraper, limit):
    simulation = Simulation(**SCRAPERS[scraper], customer_connections=ALWAYS_WAITING).run(max_concurrent=limit)
    assert 0.1 < simulation.scraper_share < 0.25


@pytest.mark.parametrize("scraper", SCRAPERS)
def test_a_scraper_leaves_their_share_also_to_customers_with_fewer_connections(scraper):
    simulation = Simulation(**SCRAPERS[scraper], customer_connections=16).run(max_concurrent="auto")
    assert 0.1 < simulation.scraper_share < 0.25


@pytest.mark.parametrize("limit", [CAPACITY, "auto"])
def test_the_share_is_the_same_with_resolve(limit):
    assert (
        0.1
        < Simulation(customer_connections=ALWAYS_WAITING).run(resolve=resolve, max_concurrent=limit).scraper_share
        < 0.25
    )


def test_control_without_the_cap_the_scraper_takes_nearly_all():
    assert Simulation().run(unverified_share=1.0).scraper_share > 0.9


def test_anonymous_visitors_get_the_capacity_that_customers_leave():
    served = Simulation(customer_connections=1).run().served
    assert served.total() >= 0.98 * (END_S - COUNTED_FROM_S) * CAPACITY / WORK_S


@pytest.mark.parametrize("threads", [None, 32])
@pytest.mark.parametrize("scraper", extended_except(SCRAPERS, "invented keys", "a new address each time"))
def test_the_first_request_of_a_customer_does_not_wait_behind_the_scraper(scraper, threads):
    statuses, seconds = zip(*Simulation(**SCRAPERS[scraper]).run(threads=threads).first_requests, strict=True)
    assert {200} == set(statuses)
    assert max(seconds) < 5 * WORK_S
