"""Random ordinary days of a multi-tenant product, with and without a flood, on the workers of ``fleets.py``.

Customers differ in their activity and in the size of their data. An *action* is what one person waits for: a call, a
page, a dashboard, some exports, a sync. Each action is compared with the same action on the same day, without the
flood and without the middleware. It has *stalled* if it takes three times as long plus a second.
"""

from dataclasses import dataclass, replace
from math import inf
from random import Random
from typing import NamedTuple

from testsupport.fleets import HEAVY, Action, Fleet, Flood, Query, run_fleet

_WARM_UP_S = 20.0
_DAY_S = 60.0
_QUICK_ROUTES = ("/item", "/item", "/list", "/search")


class _Habit(NamedTuple):
    per_s: float
    routes: tuple[str, ...]
    requests: tuple[int, int]  # the fewest and the most
    at_once: int


_HABITS = {
    "call": _Habit(6.0, _QUICK_ROUTES, (1, 1), 1),
    "page": _Habit(0.5, _QUICK_ROUTES, (5, 14), 14),
    "dashboard": _Habit(0.15, ("/chart",), (6, 12), 12),
    "exports": _Habit(0.06, ("/export",), (1, 4), 4),
    "sync": _Habit(0.05, ("/list", "/search"), (40, 80), 8),
}
_SCRIPT = Flood(HEAVY, clients=100, path="/search", query_s=0.25)
_REPORTS = Flood(HEAVY, clients=40, path="/export", query_s=3.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Kind:
    """With a flood, the ordinary customers use about a quarter of the database. Otherwise it has no limit."""

    floods: tuple[Flood, ...] = ()
    is_scarce: bool = False  # the database has that size without a flood too
    has_one_url: bool = False  # as with GraphQL
    has_large_customers: bool = False  # several customers always run dozens of requests
    has_streams: bool = False  # three customers keep dozens of idle streams or long polls open
    calls_itself: bool = False  # some handlers put their response together from calls to the app's own API
    has_weights: bool = False
    places: int = 0  # of a small database, whose customers open no dashboards and start no exports


KINDS = {
    "routes": Kind(),
    "one-url": Kind(has_one_url=True),
    "scarce": Kind(is_scarce=True),
    "large": Kind(has_large_customers=True),
    "streams": Kind(has_streams=True),
    "own-api": Kind(calls_itself=True),
    "script": Kind(floods=(_SCRIPT,)),
    "reports": Kind(floods=(_REPORTS,)),
    "three-places": Kind(floods=(_REPORTS._replace(clients=6, query_s=1.0),), places=3),
    "eight-connections": Kind(floods=(_SCRIPT._replace(clients=8),)),
    "two-flooders": Kind(floods=(_SCRIPT, _REPORTS._replace(customer="globex", from_s=10.0))),
    "weights": Kind(floods=(_SCRIPT, _SCRIPT._replace(customer="globex")), has_weights=True),
    "large-flooded": Kind(floods=(_REPORTS._replace(clients=600),), has_large_customers=True),
    "streams-flooded": Kind(floods=(_SCRIPT,), has_streams=True),
}


class DayResult(NamedTuple):
    """How the ordinary customers have fared."""

    actions: int
    stalled: int  # actions
    failed: int  # requests
    is_blamed: bool  # the log names one of them as the culprit
    calls_s: float  # the time of all single calls
    bare_calls_s: float
    work: float  # the part of its time in which the database did work
    worst: str  # the action that has lost most


def draw_day(name, seed) -> Fleet:
    kind = KINDS[name]
    random = Random(f"day {seed}")
    sizes = [min(4.0, random.lognormvariate(0.0, 0.7)) for _ in range(random.choice([5, 30, 100]))]
    workers = random.choice([1, 1, 2, 4])
    actions = _draw_habits(random, kind, sizes)
    cores = kind.places or max(4, round(4 * _load_of(actions)))

    if kind.has_large_customers:
        large = _draw_large_customers(random)
        actions += large
        cores += round(1.5 * _load_of(large))
    if kind.has_streams:
        actions += _draw_streams(random)
    if kind.calls_itself:
        actions += _draw_own_calls(random, sizes)
    weights = {f"quiet-{number}": random.choice([1, 1, 4]) for number in range(len(sizes))} | {HEAVY: 3}

    return Fleet(
        workers=workers,
        pool_size=15 if workers > 1 and not kind.has_large_customers else 0,
        cores=cores if kind.floods or kind.is_scarce else inf,
        quiet_per_s=0.0,
        usual_per_s=0.0,
        app_s=0.003,
        calm_s=_WARM_UP_S,
        length_s=_DAY_S,
        actions=tuple(sorted(actions)),
        floods=kind.floods,
        weights=weights if kind.has_weights else {},
    )


def _load_of(actions):
    return sum(query.query_s for action in actions for query in action.queries) / (_WARM_UP_S + _DAY_S)


def _draw_habits(random, kind, sizes):
    pace = random.choice([0.4, 1.0, 1.0])
    spread = random.uniform(0.3, 0.9)
    chart_s = random.choice([0.2, 0.4, 1.2])
    medians_s = {"/item": 0.004, "/list": 0.02, "/search": 0.06, "/chart": chart_s, "/export": 2.0}
    activities = [1 / (rank + 1) for rank in range(len(sizes))]

    def draw_query(route, customer):
        query_s = min(6.0, medians_s[route] * sizes[customer] * random.lognormvariate(0.0, spread))
        return Query("/graphql" if kind.has_one_url else route, query_s)

    actions = []
    for name in ("call", "page", "sync") if kind.places else _HABITS:
        habit = _HABITS[name]
        for _ in range(round(habit.per_s * pace * (_WARM_UP_S + _DAY_S))):
            [customer] = random.choices(range(len(sizes)), activities)
            routes = random.choices(habit.routes, k=random.randint(*habit.requests))
            queries = tuple(draw_query(route, customer) for route in routes)
            at_s = random.uniform(-_WARM_UP_S, _DAY_S)
            actions.append(Action(at_s, name, f"quiet-{customer}", queries, habit.at_once))
    return actions


def _draw_large_customers(random):
    mean_s = 2.0
    actions = []
    for number in range(random.randint(3, 5)):
        running = random.uniform(20.0, 45.0)
        at_s = -_WARM_UP_S
        while (at_s := at_s + random.expovariate(running / mean_s)) < _DAY_S:
            query = Query("/analysis", mean_s * random.lognormvariate(-0.125, 0.5))
            actions.append(Action(at_s, "analysis", f"quiet-{number}", (query,), 1))
    return actions


def _draw_streams(random):
    actions = []
    for number in range(3):
        first_s = random.uniform(-_WARM_UP_S, _DAY_S / 2)
        # Tabs open one by one, or all reconnect at once.
        over_s = random.choice([0.0, 10.0])
        stream = (Query("/events", 0.01, then_s=40.0),)
        polls = (Query(random.choice(["/poll", "/list"]), 0.01, then_s=10.0),) * 4
        queries = random.choice([stream, polls])
        times_s = [first_s + random.uniform(0.0, over_s) for _ in range(random.randint(20, 60))]
        actions += [Action(at_s, "stream", f"quiet-{number}", queries, 1) for at_s in times_s]
    return actions


def _draw_own_calls(random, sizes):
    """Overviews whose widgets each call the API a few times, and batch requests that make all their calls at once."""
    own_s = random.choice([0.002, 0.02, 0.2])  # the statement of such a handler
    call_s = random.choice([0.02, 0.06, 0.2])
    activities = [1 / (rank + 1) for rank in range(len(sizes))]

    def draw_calls(customer, number):
        times_s = [call_s * sizes[customer] * random.lognormvariate(0.0, 0.5) for _ in range(number)]
        return tuple(Query(random.choice(["/list", "/search"]), query_s) for query_s in times_s)

    def draw_widget(customer):
        return Query("/widget", own_s, calls=tuple((call,) for call in draw_calls(customer, random.randint(1, 4))))

    actions = []
    for _ in range(20):
        [customer] = random.choices(range(len(sizes)), activities)
        if random.random() < 0.5:
            name = "overview"
            queries = tuple(draw_widget(customer) for _ in range(random.randint(3, 12)))
        else:
            name = "batch"
            queries = (Query("/batch", own_s, calls=(draw_calls(customer, random.randint(4, 20)),)),)
        actions.append(Action(random.uniform(-_WARM_UP_S, _DAY_S), name, f"quiet-{customer}", queries, len(queries)))
    return actions


def judge_day(name, seed, *, has_middleware=True, is_hidden=False, layout=None, pauses="", **options) -> DayResult:
    """``options`` are the middleware's. If the bottleneck ``is_hidden``, it shows neither statements nor pools."""
    day = draw_day(name, seed) if layout is None else layout.of(draw_day(name, seed))
    day = replace(day, pauses=pauses)
    if is_hidden:
        day = replace(day, has_statements=False, pool_size=0)
    bare = run_fleet(replace(day, floods=()), seed, has_middleware=False).action_s
    outcome = run_fleet(day, seed, has_middleware=has_middleware, **options)
    ours = outcome.action_s

    judged = [number for number, action in enumerate(day.actions) if action.at_s >= 0.0]
    calls = [number for number in judged if day.actions[number].kind == "call"]
    worst = max(judged, key=lambda number: ours[number] - 3 * bare[number])
    at_s, kind, customer, *_ = day.actions[worst]
    return DayResult(
        actions=len(judged),
        stalled=sum(ours[number] > 3 * bare[number] + 1.0 for number in judged),
        failed=outcome.quiet_failed,
        is_blamed=any(code in ("W049", "W060", "W062") and "quiet" in text for code, text in outcome.hints),
        calls_s=sum(ours[number] for number in calls),
        bare_calls_s=sum(bare[number] for number in calls),
        work=outcome.work,
        worst=f"{customer}'s {kind} at {at_s:.1f} s took {ours[worst]:.2f} s ({bare[worst]:.2f})",
    )
