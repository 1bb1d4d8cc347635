"""A setup with one quota, and a reference model of what its requests must lead to."""

from collections import Counter
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

FRAMEWORKS = ("fastapi", "fastapi async", "django", "django async", "flask")
CUSTOMERS = ("anna", "ben")
LIMITED = "/api/limited"
OTHER = "/api/other"
FAILURE = 404

_NAMING = ("set_customer", "resolve")
_ON_A_ROUTE = ("route", "view")


@dataclass(frozen=True, kw_only=True)
class Setup:
    framework: str
    identity: str
    place: str  # where the quota is written down
    amount: int
    unit: str
    strategy: str
    failures_only: bool
    shared_queue: bool
    redis: bool

    @property
    def has_names(self):
        return self.identity in _NAMING

    @property
    def is_on_a_route(self):
        return self.place in _ON_A_ROUTE

    @property
    def quota(self):
        """The settings of the quota, as a tier, a route or a view takes them."""
        settings = {"quota": f"{self.amount} {self.unit}/hour", "strategy": self.strategy}
        if self.failures_only:
            settings["quota_statuses"] = [FAILURE]
        return settings


class Request(NamedTuple):
    customer: str
    path: str
    status: int  # that the handler returns
    key_number: int = 0  # a customer may have changed its key


class Outcome(NamedTuple):
    has_run: bool
    status: int
    remaining: int | None  # of the quota, as the headers state it
    has_retry_after: bool


def draw_setup(framework: str, random: Random) -> Setup:
    identity = random.choice([*_NAMING, *_NAMING, "trust_keys", "address"])
    places = ["tier", "view", *_ON_A_ROUTE]
    if identity in _NAMING:
        places += ["customer in the config", "customer in the code"]
    place = random.choice(places)

    return Setup(
        framework=framework,
        identity=identity,
        place=place,
        amount=random.randint(0, 3),
        unit=random.choice(["requests", "requests", "calls"]),
        strategy=random.choice(["fixed-window", "moving-window", "sliding-window-counter"]),
        failures_only=place in _ON_A_ROUTE and random.random() < 0.4,
        shared_queue=random.random() < 0.5,
        redis=random.random() < 0.4,
    )


def draw_request(random: Random) -> Request:
    path = random.choice([LIMITED, LIMITED, OTHER])
    return Request(random.choice(CUSTOMERS), path, random.choice([200, FAILURE]), random.randint(0, 2))


class Model:
    """Counts each customer's requests. All come from one address."""

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self.used = Counter()
        self.outcomes = Counter()
        self._served = set()  # keys and their paths
        self._closed = set()
        self._guesses = 0

    def send(self, request: Request) -> Outcome:
        outcome = self._decide(request)
        self.outcomes["refused" if outcome.status == 429 else "served"] += 1
        return outcome

    def _decide(self, request: Request) -> Outcome:
        setup = self._setup
        if setup.is_on_a_route and request.path != LIMITED:
            return Outcome(has_run=True, status=request.status, remaining=None, has_retry_after=False)

        account = "the address" if setup.identity == "address" else request.customer
        if self.used[account] >= setup.amount:
            has_run = setup.identity == "address" and not setup.failures_only and self._is_tried(request)
            return Outcome(has_run=has_run, status=429, remaining=0, has_retry_after=True)

        if request.status != FAILURE:
            self._served.add((request.customer, request.path))

        if request.status == FAILURE or not setup.failures_only:
            self.used[account] += 1
        remaining = setup.amount - self.used[account]
        return Outcome(has_run=True, status=request.status, remaining=remaining, has_retry_after=False)

    def _is_tried(self, request: Request) -> bool:
        """The app may name a customer for a key, however little its address has left."""
        is_known = (request.customer, request.path) in self._served
        if is_known or request.path in self._closed or self._guesses == 5:
            return False
        if request.status == FAILURE:
            self._guesses += 1
        else:
            self._closed.add(request.path)
        return True
