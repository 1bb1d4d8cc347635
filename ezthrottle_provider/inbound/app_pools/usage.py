"""Says who holds the places of the app's pools, for the dashboard, the metrics and the log."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Final
from weakref import WeakValueDictionary

from ezthrottle_provider.instrumentation import AppPoolSnapshot, PlacesHeld
from ezthrottle_provider.monitor.app_pools import largest_holders
from ezthrottle_provider.scheduling import Caller
from ezthrottle_provider.scheduling.holders import Holding

from .counted_pool import CountedPool

CurrentCaller = Callable[[Caller, str], Caller]
"""Returns who a caller on a route is known to be by now."""

# An app may have an engine for each of its tenants.
_MAX_SHOWN: Final = 20


class PoolUsage:
    """The pools that the requests of one provider have used. It keeps none of them alive."""

    def __init__(self) -> None:
        self._pools: WeakValueDictionary[int, CountedPool] = WeakValueDictionary()  # in the order of their first use

    def add(self, pool: CountedPool) -> None:
        self._pools[id(pool)] = pool

    def snapshots(self, current_caller: CurrentCaller) -> tuple[AppPoolSnapshot, ...]:
        """Return the busiest pools. Those with the same name are numbered."""
        named: dict[str, CountedPool] = {}
        namesakes: Counter[str] = Counter()
        for reference in self._pools.valuerefs():
            if (pool := reference()) is not None:
                namesakes[pool.name] += 1
                number = namesakes[pool.name]
                named[pool.name if number == 1 else f"{pool.name} #{number}"] = pool

        busiest = sorted(named, key=lambda name: -named[name].turns.in_use)[:_MAX_SHOWN]
        return tuple(replace(snapshot_of_pool(named[name], current_caller), name=name) for name in sorted(busiest))


def snapshot_of_pool(pool: CountedPool, current_caller: CurrentCaller) -> AppPoolSnapshot:
    held, waiting = pool.holdings()
    now = pool.clock()
    rows = [
        PlacesHeld(customer=_customer_of(one, current_caller), route=one.route, held=1, longest_s=now - one.taken_at)
        for one in held
    ]
    rows += [
        PlacesHeld(customer=_customer_of(claim, current_caller), route=claim.route, waiting=number)
        for claim, number in waiting
    ]

    turns = pool.turns
    # Code outside requests that waits in the library's own pool is counted as if it had its place.
    return AppPoolSnapshot(
        name=pool.name,
        size=turns.size,
        in_use=min(len(held), turns.size),
        waiting=turns.waiting,
        holders=largest_holders(rows),
    )


def _customer_of(holding: Holding, current_caller: CurrentCaller) -> str:
    caller = holding.caller
    if caller is None:
        return ""
    return (current_caller(caller, holding.route) if caller.is_unnamed else caller).account
