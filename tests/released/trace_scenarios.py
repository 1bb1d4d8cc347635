"""The configs and the requests of the differential test (``trace_script.py``). 0.4.0 must accept them all."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random
from typing import Any, Final, Literal

from ezthrottle_provider import Customer, set_cost, set_customer, take_quota

__all__ = ["CUSTOMERS", "PATHS", "SCENARIOS", "Call", "Ending", "Plan", "Scenario", "plan_request"]

CUSTOMERS: Final = ("anna", "ben", "cleo")
PATHS: Final = ("/items", "/search", "/login", "/export")

Call = tuple[Callable[[Any, Any], None], Any]  # a function for handlers, and its second argument
Ending = Literal["body", "large body", "stream", "exception", "broken stream", "abandoned stream"]

_ODD_ENDINGS: Final[tuple[Ending, ...]] = ("large body", "stream", "exception", "broken stream", "abandoned stream")
_ODD_STATUSES: Final = (201, 302, 400, 401, 403, 404, 500)


@dataclass(frozen=True, slots=True)
class Scenario:
    """A config, and what its app does."""

    config: Mapping[str, Any]
    has_own_quotas: bool = False  # the app gives anna a quota, and ben the tier "pro"
    has_units: bool = False  # handlers report tokens, and take exports
    names_customers: bool = True  # false if the config identifies them
    has_view_quota: bool = False  # in Flask and Django, the view of /search has a ``policy``
    needs_loop: bool = False  # under WSGI the library would start threads, whose order no seed decides

    def customer(self, name: str) -> Customer | str:
        if self.has_own_quotas and name == "anna":
            return Customer(name, quota="7/minute;25/day", timezone="Asia/Tokyo")
        if self.has_own_quotas and name == "ben":
            return Customer(name, tier="pro")
        return name


@dataclass(frozen=True, slots=True)
class Plan:
    """A request, and what its handler will do."""

    method: str
    path: str
    key: str | None
    address: str
    calls: tuple[Call, ...]
    prefers_await: bool  # an async handler uses ``set_customer_async`` and ``take_quota_async``
    status: int
    ending: Ending

    def __str__(self) -> str:
        return f"{self.method} {self.path} with the key {self.key} from {self.address}"


def _quota(quota: str, **options: Any) -> dict[str, Any]:
    return {"tiers": {"default": {"quota": quota, **options}}}


async def _resolve(key: str) -> Customer | None:
    return Customer(key.removeprefix("key-of-")) if key.startswith("key-of-") else None


_SEARCH: Final = {"path": "/search", "quota": "3/minute"}
_LOGIN: Final = {"path": "/login", "quota": "2/minute", "quota_statuses": [401, 403]}
_PRO: Final = {"quota": "1000/day", "max_concurrent": 8}
_TRUSTED: Final = {"trust_keys": True, "trusted_proxies": ["127.0.0.1"]}

SCENARIOS: Final = {
    "small quota": Scenario(_quota("6/day")),
    "medium quota": Scenario({**_quota("40/day"), "max_concurrent": 8}),
    "large quota": Scenario(_quota("100000/day")),
    "minutes": Scenario({**_quota("12/minute"), "max_concurrent": 8}),
    "several quotas": Scenario(_quota("8/minute;30/day;1000/month")),
    "few slots": Scenario({**_quota("15/minute;1000/day"), "max_concurrent": 2}),
    "one slot": Scenario({**_quota("10/day"), "max_concurrent": 1}),
    # Unlike 0.4.0, a route with a quota presumes no customer from a learned key. So here the config identifies them.
    "route quotas": Scenario({**_quota("500/day"), **_TRUSTED, "routes": [_SEARCH, _LOGIN]}, names_customers=False),
    "only route quotas": Scenario({**_TRUSTED, "routes": [_SEARCH, _LOGIN]}, names_customers=False),
    "view quota": Scenario({**_quota("500/day"), **_TRUSTED}, has_view_quota=True, names_customers=False),
    "early release": Scenario(
        {**_quota("30/day"), "routes": [{"path": "/search", "hold": "none"}, {"path": "/export", "hold": "first-byte"}]}
    ),
    "tokens": Scenario(_quota("500/day;900 tokens/minute;3 exports/day"), has_units=True),
    "overage": Scenario(_quota("8/day", overage="allow")),
    "moving window": Scenario(_quota("8/minute", strategy="moving-window")),
    "addresses": Scenario({"tiers": {"default": {"quota": "200/day"}, "unverified": {"quota": "3/minute"}}}),
    "own quotas": Scenario({"tiers": {"default": {"quota": "20/day"}, "pro": _PRO}}, has_own_quotas=True),
    "only own quotas": Scenario({"tiers": {"pro": {"weight": 2}}}, has_own_quotas=True),
    "x-ratelimit": Scenario({**_quota("10/minute;500/day"), "headers": ["ratelimit", "x-ratelimit"]}),
    "trusted keys": Scenario({**_quota("10/minute;500/day"), **_TRUSTED}, names_customers=False),
    "trusted keys, few slots": Scenario({**_quota("40/day"), **_TRUSTED, "max_concurrent": 2}, names_customers=False),
    "resolve": Scenario({**_quota("25/day"), "resolve": _resolve}, names_customers=False, needs_loop=True),
}


def plan_request(random: Random, scenario: Scenario, *, number: int, oddness: float) -> Plan:
    """Return a random request. Each of its traits is unusual with the probability ``oddness``."""

    def choose(usual: Any, odd: tuple[Any, ...]) -> Any:
        return random.choice(odd) if random.random() < oddness else usual

    # One customer sends most requests, so that it uses up quotas that the others do not.
    [owner] = random.choices(CUSTOMERS, weights=(6, 2, 1))
    key = choose(f"key-of-{owner}", (None, "unknown"))
    path = random.choice(PATHS)
    # 0.4.0 locked out valid keys at an address whose quota was used up. Two requests use up none of these quotas.
    address = "192.0.2.1" if key is None else f"10.0.{number // 256}.{number % 256 // 2}"

    calls: list[Call] = []
    if scenario.names_customers:
        usual_names = (owner,) if key == f"key-of-{owner}" else ()
        other = random.choice(CUSTOMERS)
        names = choose(usual_names, ((), (other,), (owner, other)))
        calls += [(set_customer, scenario.customer(name)) for name in names]
    if scenario.has_units and path == "/export":
        calls.append((take_quota, {"exports": 1}))
    if scenario.has_units and path != "/login":
        calls.append((set_cost, {"tokens": random.randrange(1, 300)}))

    # Whether a handler names customers is now learned for each method. 0.4.0 learned it for a whole configured route.
    is_configured = any(route["path"] == path for route in scenario.config.get("routes", ()))
    usual_method = "POST" if path == "/login" else "GET"
    usual_status = random.choice((200, 401)) if path == "/login" else 200
    return Plan(
        method=usual_method if is_configured else choose(usual_method, ("GET", "POST")),
        path=path,
        key=key,
        address=address,
        calls=tuple(calls),
        prefers_await=random.random() < 0.5,
        status=choose(usual_status, _ODD_STATUSES),
        ending=choose("body", _ODD_ENDINGS),
    )
