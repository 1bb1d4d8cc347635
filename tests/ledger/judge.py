"""The judge of quotas: a random history on several workers must end as it would with one counter.

Requests go through the WSGI middleware, to real stores. ``Model`` is the oracle. While a worker cannot reach its store,
it may decide as it likes, but what it has served must be counted once.
"""

import random
import re
from collections import Counter
from datetime import UTC, datetime
from fractions import Fraction

import redis

from ezthrottle_provider import Customer, Provider, WSGIFairQueue, set_cost, set_customer, take_quota
from ezthrottle_provider.instrumentation import QuotaNearlyUsed
from ezthrottle_provider.ledger.errors import StoreError
from ezthrottle_provider.loops.steps import run_blocking
from ezthrottle_provider.testing import FakeClock, RecordingHook
from testsupport.inbound.usage_rows import usage_of

HOUR_S = 3600
START = datetime(2031, 1, 27, 0, 10, tzinfo=UTC).timestamp()
CUSTOMERS = ("anna", "ben", "carl")
# By unit and period.
PLANS = {
    "free": {("requests", "hour"): 4, ("requests", "day"): 7, ("tokens", "day"): 3, ("exports", "day"): 3},
    "pro": {("requests", "hour"): 9, ("requests", "month"): 25, ("tokens", "day"): 6, ("exports", "month"): 9},
    "metered": {("requests", "month"): 5, ("tokens", "month"): 1000, ("exports", "month"): 1000},
    "warm": {("tokens", "year"): 10**9, ("exports", "year"): 10**9},
}
FAILURES_A_DAY = 3
TIERS = {
    name: {
        "quota": [f"{amount} {unit}/{period}" for (unit, period), amount in plan.items()],
        "overage": "allow" if name == "metered" else "reject",
    }
    for name, plan in PLANS.items()
}
ROUTES = [{"path": "/login", "quota": f"{FAILURES_A_DAY}/day", "quota_statuses": [401]}]


class Model:
    """One counter for each customer, unit and period."""

    def __init__(self, clock):
        self.clock = clock
        self.tiers = dict.fromkeys(CUSTOMERS, "free")
        self.used = Counter()
        self.requests = Counter()  # by month, customer and tier
        self.over_quota = Counter()

    def name(self, customer, unit, period):
        """The clock moves by seconds or by several hours, so a window of an hour ends with the hour."""
        moment = datetime.fromtimestamp(self.clock(), UTC).isoformat()
        return customer, unit, period, moment[: {"month": 7, "day": 10, "hour": 13}[period]]

    def left(self, customer):
        plan = PLANS[self.tiers[customer]]
        return {quota: amount - self.used[self.name(customer, *quota)] for quota, amount in plan.items()}

    def has_room(self, customer, unit, amount=0):
        return all(left > 0 and left >= amount for (one, _), left in self.left(customer).items() if one == unit)

    def serves(self, customer, path, amount):
        unit = {"/chat": "tokens", "/export": "exports"}.get(path)
        needs = [("requests", 1), (unit, amount if path == "/export" else 0)]
        return self.tiers[customer] == "metered" or all(self.has_room(customer, *need) for need in needs)

    def count(self, customer, path, amount):
        tier = self.tiers[customer]
        row = (self.name(customer, "", "month")[3], f"id:{customer}", tier)
        self.requests[row] += 1
        self.over_quota[row] += not self.has_room(customer, "requests")
        costs = {"requests": 1, "tokens": amount * (path == "/chat"), "exports": amount * (path == "/export")}
        for unit, period in PLANS[tier]:
            self.used[self.name(customer, unit, period)] += costs[unit]


class Faulty:
    """Wraps the ``send`` and the ``send_short`` of a store."""

    def __init__(self, store):
        self._send = store.send
        self._send_short = store.send_short
        self.fault = ""
        store.send = self
        store.send_short = self._short

    def _short(self, *arguments):
        sent = None if self.fault == "down" else self._send_short(*arguments)
        if self.fault == "lost reply" and sent is not None:
            self.fault = "down"
            run_blocking(_wait_for(sent.reply))
            sent.reply.line = None
        return sent

    def __call__(self, *arguments):
        if self.fault == "down":
            raise StoreError("it is down")
        sent = self._send(*arguments)
        if self.fault == "lost reply":
            self.fault = "down"
            # Redis applies the step, and the worker never learns of that.
            run_blocking(_wait_for(sent.reply))
            raise StoreError("the reply is lost")
        return sent


def _wait_for(reply):
    yield reply


class Worker:
    def __init__(self, clock, options, alerts):
        self.provider = Provider(
            tiers=TIERS, routes=ROUTES, reported_units=["tokens", "exports"], clock=clock, **options
        )
        self.provider.hooks.add(alerts)
        self._queue = WSGIFairQueue(self._app, provider=self.provider)
        # A worker that does not know a route may serve one request to find out whether it uses a unit.
        for path in ("/plain", "/chat", "/export"):
            self.get(path, Customer("warm", tier="warm"), 1)
        self.ledger = self.provider.runtime.accounting.quotas.ledger
        self.ledger.flush()
        self.store = Faulty(self.ledger.store)

    def _app(self, environ, start_response):
        customer, amount = environ["test.arguments"]
        path = environ["PATH_INFO"]
        if customer is not None:
            set_customer(environ, customer)
        if path == "/chat":
            set_cost(environ, {"tokens": float(amount)})
        if path == "/export":
            take_quota(environ, {"exports": amount})
        start_response("401 Unauthorized" if path == "/login" and amount else "200 OK", [])
        return [b""]

    def get(self, path, customer, amount):
        """Return the status, and the remainders of the quotas in requests by their period."""
        environ = {"REQUEST_METHOD": "POST", "PATH_INFO": path, "REMOTE_ADDR": "192.0.2.1", "wsgi.input": None}
        environ |= {"test.arguments": (customer, amount)} | ({"HTTP_X_API_KEY": customer.id} if customer else {})
        started = []
        body = self._queue(environ, lambda status, headers: started.extend([status, dict(headers)]))
        list(body)
        getattr(body, "close", lambda: None)()
        remainders = re.findall(r'"requests-per-(\w+)";r=(\d+)', started[1].get("ratelimit", ""))
        return int(started[0][:3]), {period: int(left) for period, left in remainders}

    def recover(self):
        self.store.fault = ""
        self.ledger.flush()

    def kill(self):
        """End it with whatever it has in its memory."""
        with self.ledger._flushing:
            self.ledger._start_anew()
        self.provider.close()


class History:
    """``options_of`` returns the options of a new worker. ``clock`` must be what the quotas take for Unix time."""

    def __init__(self, seed, options_of):
        self.chance = random.Random(seed)
        self.clock = FakeClock(START)
        self.model = Model(self.clock)
        self.alerts = RecordingHook()
        self.seen = Counter()  # what the history has had
        self._options_of = options_of
        self._url = options_of().get("redis_url")
        self._unsure = set()  # the customers whose requests were taken for over quota or not in an outage
        self.workers = []

    def run(self, steps):
        """Raises ``AssertionError`` if the workers differ from the model."""
        events = {
            self.request: 60, self.log_in: 8, self.change_plan: 5, self.refund: 4, self.pass_time: 5, self.restart: 2,
            self.kill: 2, self.outage: 4, self.compare_counts: 3,
        }  # fmt: skip
        try:
            self.workers += [self._new_worker() for _ in range(self.chance.randint(1, 8))]
            for event in self.chance.choices(list(events), list(events.values()), k=steps):
                self.seen[event.__name__] += 1
                event()
            self.compare_counts()
            self.compare_reports()
        finally:
            for worker in self.workers:
                worker.store.fault = ""
                worker.provider.close()

    def request(self, worker=None):
        worker = worker or self.chance.choice(self.workers)
        customer = self.chance.choice(CUSTOMERS)
        path = self.chance.choice(["/plain", "/chat", "/export"])
        amount = Fraction(self.chance.randint(1, 25), 10) if path == "/chat" else self.chance.randint(1, 2)
        is_exact = not worker.store.fault
        expected = 200 if self.model.serves(customer, path, amount) else 429

        self.clock.advance(1)
        status, remainders = worker.get(path, Customer(customer, tier=self.model.tiers[customer]), amount)
        self.seen[status] += 1
        assert status in ((expected,) if is_exact else (200, 429)), (customer, path, self.model.left(customer))
        if status == 200:
            self.model.count(customer, path, amount)
        if not is_exact:
            self._unsure.add(f"id:{customer}")
        elif status == 200:
            left = {period: left for (unit, period), left in self.model.left(customer).items() if unit == "requests"}
            is_stated = self.model.tiers[customer] != "metered"
            assert {period: one for period, one in left.items() if one > 0 or is_stated} == remainders

    def log_in(self):
        failures = self.model.name("address", "failures", "day")
        is_wrong = self.chance.random() < 0.6
        self.clock.advance(1)
        status, _ = self.chance.choice(self.workers).get("/login", None, is_wrong)
        assert (429 if self.model.used[failures] >= FAILURES_A_DAY else 401 if is_wrong else 200) == status
        self.model.used[failures] += status == 401

    def change_plan(self):
        self.model.tiers[self.chance.choice(CUSTOMERS)] = self.chance.choice(["free", "pro", "metered"])

    def refund(self):
        """Refund tokens that were used. The refund goes to each period that has some."""
        customer = self.chance.choice(CUSTOMERS)
        names = [self.model.name(customer, "tokens", period) for period in ("day", "month")]
        if all(self.model.used[name] for name in names):
            worker = self.chance.choice(self.workers)
            worker.provider.credit(Customer(customer, tier=self.model.tiers[customer]), {"tokens": 1})
            self.model.used.subtract(names)

    def pass_time(self):
        for worker in self.workers:
            worker.recover()
        hours = self.chance.choice([2, 2, 5, 24, 72])
        self.clock.advance(hours * HOUR_S - (self.clock() - START) % HOUR_S)
        if self._url:
            # Redis has its own clock.
            with redis.Redis.from_url(self._url) as client:
                for key in client.scan_iter(f"*{self._options_of()['namespace']}*/1 hour*", 10_000):
                    client.delete(key)

    def restart(self):
        self.workers.pop(0).provider.close()
        self.workers.append(self._new_worker())

    def kill(self):
        self.workers.pop(0).kill()
        self.workers.append(self._new_worker())

    def outage(self):
        cut_off = self.chance.sample(self.workers, self.chance.randint(1, len(self.workers)))
        for worker in cut_off:
            worker.store.fault = self.chance.choice(["down", "lost reply"] if self._url else ["down"])
            self.seen[worker.store.fault] += 1
        for _ in range(self.chance.randint(1, 5)):
            self.request(self.chance.choice(cut_off))
        for worker in cut_off:
            worker.recover()

    def compare_counts(self):
        provider = self.chance.choice(self.workers).provider
        for customer, tier in self.model.tiers.items():
            expected = [float(max(0, self.model.used[self.model.name(customer, *quota)])) for quota in PLANS[tier]]
            assert expected == [quota.used for quota in provider.usage(Customer(customer, tier=tier))], customer

    def compare_reports(self):
        for worker in self.workers:
            worker.recover()
        rows = [
            row for row in usage_of(self.workers[0].provider.runtime.accounting.quotas) if row.customer[3:] in CUSTOMERS
        ]
        assert self.model.requests == {row[:3]: row.requests for row in rows}
        sure = [row for row in rows if row.customer not in self._unsure]
        assert [self.model.over_quota[row[:3]] for row in sure] == [row.over_quota for row in sure]

        alerts = [one for one in self.alerts.of(QuotaNearlyUsed) if " from " in one.period]
        assert set(Counter((one.customer, one.period, one.amount) for one in alerts).values()) <= {1}

    def _new_worker(self):
        return Worker(self.clock, self._options_of(), self.alerts)
