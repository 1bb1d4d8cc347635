"""The judge of invoices: after months of random traffic, the report must equal what the clients' own log says.

``invoices`` is the oracle. It knows nothing of stores, workers or counters, only each response and its plan.
"""

import random
from collections import Counter, defaultdict
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from itertools import count, islice
from typing import NamedTuple
from zoneinfo import ZoneInfo

from ezthrottle_provider import Customer, Provider, WSGIFairQueue, set_cost, set_customer, take_quota
from ezthrottle_provider.errors import IncompleteReportError, QuotaExceededError
from ezthrottle_provider.testing import FakeClock

from .judge import Faulty

START = datetime(2031, 1, 20, 9, tzinfo=UTC).timestamp()
ZONES = {"anna": "UTC", "ben": "America/New_York", "carl": "Asia/Tokyo"}
TENTH = Decimal("0.1")  # every amount is a multiple of it


class Plan(NamedTuple):
    included: dict[str, int]  # in a month, by unit
    prices: dict[str, str]
    max_overage: dict[str, int]
    has_free_errors: bool = False

    def as_tier(self):
        tier = {"quota": ["12/minute", *(f"{amount} {unit}/month" for unit, amount in self.included.items())]}
        if self.prices:
            prices = {unit: float(price) for unit, price in self.prices.items()}
            tier |= {"overage": "allow", "overage_price": prices, "max_overage": self.max_overage}
        return tier | {"free_statuses": ["5xx"] * self.has_free_errors} if self.included else {}


PLANS = {
    "free": Plan({"requests": 20, "tokens": 8, "exports": 4}, {}, {}),
    "pro": Plan(
        {"requests": 15, "tokens": 5, "exports": 6}, {"requests": "0.002", "tokens": "0.07"}, {"tokens": 9}, True
    ),
    "scale": Plan(
        {"requests": 30, "tokens": 0, "exports": 2},
        {"requests": "0.1", "tokens": "1.1", "exports": "3"},
        {"requests": 25},
    ),
    "unlimited": Plan({}, {}, {}),
}


class Event(NamedTuple):
    """A response that a client has got, a charge, or with the status None a refund."""

    day: date
    customer: str
    billing_day: int
    tier: str
    plan: Plan
    status: int | None
    units: dict[str, Decimal]


def invoices(log):
    """Return the used, the refunded and the overage, and the amount, by month, customer, tier, day and unit."""
    found = defaultdict(lambda: [0, 0, 0, 0])
    periods = {}
    tenths = defaultdict(list)  # of each period and unit: the tier and the price of each one that is overage, or None
    for day, customer, billing_day, tier, plan, status, units in log:
        # Only a monthly quota notices the billing day of a request that is rejected.
        if status == 429 and not plan.included:
            continue
        chain = (customer, bool(plan.included))
        start, _, _ = periods[chain] = period_on(day, billing_day, periods.get(chain))
        if status == 429 or (status == 500 and plan.has_free_errors):
            continue
        for unit, amount in units.items():
            found[f"{start:%Y-%m}", "id:" + customer, tier, day, unit][status is None] += amount
            total = tenths[customer, start, unit]
            for _ in range(int(amount / TENTH) if plan.included else 0):
                if status is None and total and total[-1] != "credit":
                    sign, billed = -1, total.pop()
                elif status is None or "credit" in total:
                    total.append("credit") if status is None else total.remove("credit")
                    continue
                else:
                    over = (len(total) + 1) * TENTH - plan.included[unit]
                    is_over = 0 < over <= plan.max_overage.get(unit, over)
                    sign, billed = 1, (tier, Decimal(plan.prices.get(unit, 0))) if is_over else None
                    total.append(billed)
                if billed is not None:
                    line = found[f"{start:%Y-%m}", "id:" + customer, billed[0], day, unit]
                    line[2] += sign * TENTH
                    line[3] += sign * TENTH * billed[1]
    return {name: line for name, line in found.items() if any(line)}


def period_on(day, billing_day, last):
    """Return the start of a customer's month, the day on which it is due to end, and its end."""
    start = next(one for n in count() if (one := day - timedelta(n)).day == billing_day)
    if last is not None and start < last[1]:
        start = last[0] if day < last[2] else last[1]
    due = next(one for n in count(1) if (one := start + timedelta(n)).day == start.day)
    return start, due, next(one for n in count() if (one := due + timedelta(n)).day == billing_day)


class Worker:
    def __init__(self, clock, options):
        self.provider = Provider(clock=clock, reported_units=["tokens", "exports"], **options)
        self._queue = WSGIFairQueue(self._app, provider=self.provider)
        self.post("/plain", Customer("warm"), 0, 200)
        self.ledger = self.provider.runtime.accounting.quotas.ledger
        self.ledger.flush()
        self.store = Faulty(self.ledger.store)

    def _app(self, environ, start_response):
        customer, amount, status = environ["test.arguments"]
        set_customer(environ, customer)
        if environ["PATH_INFO"] == "/stream":
            return self._stream(environ, start_response, amount)
        if environ["PATH_INFO"] == "/chat":
            set_cost(environ, {"tokens": float(amount)})
        if environ["PATH_INFO"] == "/export":
            take_quota(environ, {"exports": int(amount)})
        start_response(f"{status} Status", [])
        return [b""]

    def _stream(self, environ, start_response, spent):
        """Each chunk is a token, and takes an export. The answer ends when there is none left."""
        spent["tokens"] += TENTH
        set_cost(environ, {"tokens": float(spent["tokens"])})
        start_response("200 OK", [])
        return self._chunks(environ, spent)

    def _chunks(self, environ, spent):
        try:
            with suppress(QuotaExceededError):
                for _ in range(4):
                    take_quota(environ, {"exports": 1})
                    spent.update(exports=1, tokens=1)
                    set_cost(environ, {"tokens": float(spent["tokens"])})
                    yield b"token"
        finally:
            spent["tokens"] += TENTH
            set_cost(environ, {"tokens": float(spent["tokens"])})

    def open(self, path, customer, amount, status):
        environ = {"REQUEST_METHOD": "POST", "PATH_INFO": path, "REMOTE_ADDR": "192.0.2.1", "wsgi.input": None}
        environ |= {"test.arguments": (customer, amount, status), "HTTP_X_API_KEY": customer.id}
        started = []
        body = self._queue(environ, lambda status, headers: started.append(status))
        return int(started[0][:3]), body

    def post(self, *request):
        status, body = self.open(*request)
        list(body)
        body.close()
        return status

    def recover(self):
        self.store.fault = ""
        self.ledger.flush()


class Months:
    """``options`` are those of each worker, and ``end_minutes`` ends the windows of a store with its own clock."""

    def __init__(self, seed, options, end_minutes=lambda: None):
        self.chance = random.Random(seed)
        self.clock = FakeClock(START)
        self.log = []
        self.seen = Counter()
        self.workers = []
        self._killed = []
        self._streams = []  # the garbage collector would end an open one
        self._options = options
        self._end_minutes = end_minutes
        self._plans = dict(PLANS)
        self._tiers = dict.fromkeys(ZONES, "pro")
        self._billing_days = {name: self.chance.choice([1, 1, 15, 28]) for name in ZONES}
        self._enforce = True

    def run(self, steps):
        """Raises ``AssertionError`` if the report differs from the log."""
        events = {
            self.request: 40, self.burst: 8, self.pass_time: 14, self.change_plan: 6, self.change_price: 3,
            self.rename_tier: 1, self.change_billing_day: 3, self.refund: 5, self.switch_dry_run: 2, self.switch_off: 2,
            self.restart: 2, self.outage: 5, self.stream: 8, self.kill: 2, self.charge: 5,
        }  # fmt: skip
        try:
            self.workers += [self._new_worker() for _ in range(self.chance.randint(1, 4))]
            for event in self.chance.choices(list(events), list(events.values()), k=steps):
                self.seen[event.__name__] += 1
                event()
            self.compare()
        finally:
            for worker in self.workers + self._killed:
                worker.store.fault = ""
                worker.provider.close()

    def request(self, name=None, workers=None):
        name = name or self.chance.choice(list(ZONES))
        path, unit = self.chance.choice([("/plain", None), ("/chat", "tokens"), ("/export", "exports")])
        amount = self.chance.randint(1, 25) * TENTH if unit == "tokens" else Decimal(self.chance.randint(1, 2))
        self.clock.advance(1)
        worker = self.chance.choice(workers or self.workers)
        status = worker.post(path, self._customer(name), amount, self.chance.choice([200, 200, 200, 404, 500]))
        self.seen[status] += 1
        self._note(name, status, {"requests": Decimal(1)} | ({unit: amount} if unit else {}))
        return status

    def stream(self, worker=None, *, is_closed=True):
        """The client may hang up after any chunk."""
        name = self.chance.choice(list(ZONES))
        self.clock.advance(1)
        spent = Counter()
        status, body = (worker or self.chance.choice(self.workers)).open("/stream", self._customer(name), spent, 200)
        self._streams.append(chunks := iter(body))
        list(islice(chunks, self.chance.randint(1, 5)))
        if is_closed:
            body.close()
        self._note(name, status, {"requests": Decimal(1), **spent})

    def kill(self):
        """A worker with an open stream is never heard of again, a second after that has last reported."""
        worker = self.workers.pop(0)
        self.stream(worker, is_closed=False)
        worker.ledger.flush()
        worker.ledger.post = worker.ledger.add_usage = lambda *arguments: None
        self._killed.append(worker)
        self.workers.append(self._new_worker())

    def charge(self):
        """A task may run twice, on any worker."""
        name = self.chance.choice(list(ZONES))
        units = {"tokens": self.chance.randint(1, 40) * TENTH, "exports": Decimal(self.chance.randint(0, 2))}
        self.clock.advance(1)
        for worker in self.chance.choices(self.workers, k=self.chance.randint(1, 2)):
            worker.provider.charge(self._customer(name), units, idempotent_key=len(self.log))
        self._note(name, 200, units)

    def burst(self):
        name = self.chance.choice(list(ZONES))
        for _ in range(self.chance.randint(5, 18)):
            self.request(name)

    def pass_time(self):
        for worker in self.workers:
            if not worker.store.fault:
                worker.ledger.flush()
        self.clock.advance(self.chance.choice([2, 5, 11, 30, 100, 300]) * 3_600)
        self._end_minutes()

    def change_plan(self):
        self._tiers[self.chance.choice(list(ZONES))] = self.chance.choice(list(self._plans))

    def change_price(self):
        tier = self.chance.choice([name for name, plan in self._plans.items() if plan.prices])
        plan = self._plans[tier]
        self._plans[tier] = plan._replace(prices={unit: f"0.{self.chance.randint(1, 999)}" for unit in plan.prices})
        self._configure()

    def rename_tier(self):
        old = self.chance.choice(list(self._plans))
        self._plans[old + "x"] = self._plans.pop(old)
        self._tiers = {name: old + "x" if tier == old else tier for name, tier in self._tiers.items()}
        self._configure()

    def change_billing_day(self):
        """A customer does that between two requests. One that is rejected might not begin its month."""
        name = self.chance.choice(list(ZONES))
        if self.request(name) != 429:
            self._billing_days[name] = self.chance.randint(1, 28)
            self.request(name)

    def refund(self):
        name = self.chance.choice(list(ZONES))
        workers = [worker for worker in self.workers if not worker.store.fault]
        if workers and self._plans[self._tiers[name]].included:
            unit, amount = self.chance.choice(["requests", "tokens"]), self.chance.randint(1, 6)
            self.clock.advance(1)
            self.chance.choice(workers).provider.credit(self._customer(name), {unit: amount})
            self._note(name, None, {unit: Decimal(amount)})

    def switch_dry_run(self):
        self._enforce = not self._enforce
        self._configure()

    def switch_off(self):
        for worker in self.workers:
            worker.provider.off()
        self.burst()
        for worker in self.workers:
            worker.provider.on()

    def restart(self):
        self.workers.pop(0).provider.close()
        self.workers.append(self._new_worker())

    def outage(self):
        cut_off = self.chance.sample(self.workers, self.chance.randint(1, len(self.workers)))
        for worker in cut_off:
            worker.store.fault = self.chance.choice(
                ["down", "lost reply"] if "redis_url" in self._options else ["down"]
            )
        self.burst()
        self.chance.choice([self.change_plan, self.change_price, self.refund, self.pass_time])()
        self.burst()

        # With Redis, a worker that ends leaves its usage to the next one.
        if "redis_url" in self._options and self.chance.random() < 0.3:
            self.workers.remove(stopped := cut_off.pop())
            stopped.provider.close()
            self.workers.append(self._new_worker())
        for worker in cut_off:
            worker.recover()

    def compare(self):
        for worker in self.workers:
            worker.recover()
        rows = [row for row in self._report(days=True) if row.customer[3:] in ZONES]
        found = defaultdict(lambda: [0, 0, 0, 0])
        for row in rows:
            for line in row.lines:
                name = (row.month, row.customer, row.tier, row.day, line.unit)
                numbers = (line.used, line.refunded, line.over_quota, line.amount)
                found[name] = [sum(pair) for pair in zip(found[name], numbers, strict=True)]
        expected = invoices(self.log)
        assert expected == {name: line for name, line in found.items() if any(line)}

        # Each month by itself has the same amounts, so nothing is on two invoices or on none.
        amounts = Counter()
        for (month, customer, *_), (*_, amount) in expected.items():
            amounts[month, customer] += amount
        for month in {month for month, _ in amounts}:
            for row in self._report(month):
                amounts[month, row.customer] -= row.amount
        assert not any(amounts.values())
        self.seen["amount"] += any(amount for *_, amount in expected.values())

    def _report(self, month=None, days=False):
        try:
            return self.workers[0].provider.report(month, days=days)
        except IncompleteReportError as error:
            # What a worker has said in an outage holds until its next status, which goes by the real time.
            if not all("on its way" in reason for reason in error.reasons):
                raise
            return error.rows

    def _note(self, name, status, units):
        day = datetime.fromtimestamp(self.clock(), ZoneInfo(ZONES[name])).date()
        tier = self._tiers[name]
        self.log.append(Event(day, name, self._billing_days[name], tier, self._plans[tier], status, units))

    def _customer(self, name):
        return Customer(name, tier=self._tiers[name], billing_day=self._billing_days[name], timezone=ZONES[name])

    def _config(self):
        tiers = {name: plan.as_tier() for name, plan in self._plans.items()}
        return {"tiers": tiers, "enforce": self._enforce, "routes": [{"path": "/export", "quota": "3/minute"}]}

    def _configure(self):
        for worker in self.workers:
            worker.provider.update(**self._config())

    def _new_worker(self):
        return Worker(self.clock, self._options | self._config())
