"""Says who holds the places of the app's pools, for the dashboard, the metrics and the log."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from ezthrottle_provider.instrumentation import AppPoolSnapshot, PlacesHeld
from ezthrottle_provider.monitor.app_pools import largest_holders
from ezthrottle_provider.scheduling import Caller
from ezthrottle_provider.scheduling.callers import NO_KEY
from ezthrottle_provider.scheduling.protection.holders import Holding
from ezthrottle_provider.scheduling.semaphore.claims import PlaceClaim

from .app_pool import AppPool
from .loop_pools import LoopAppPools

CurrentCaller = Callable[[Caller, str], Caller]
"""Returns who a caller on a route is known to be by now."""

# An app may have an engine for each of its tenants.
_MAX_SHOWN: Final = 20


class AppPoolUsage:
    """The pools that the requests of one provider have used. It keeps none of them alive."""

    def __init__(self) -> None:
        self._pools: WeakValueDictionary[int, AppPool] = WeakValueDictionary()  # in the order of their first use
        self.loop_pools: LoopAppPools | None = None  # set once a request has blocked the event loop for a checkout

    def add(self, pool: AppPool) -> None:
        self._pools[id(pool)] = pool

    def snapshots(self, current_caller: CurrentCaller) -> tuple[AppPoolSnapshot, ...]:
        """Return the busiest pools. Those with the same name are numbered."""
        named: dict[str, AppPool] = {}
        namesakes: Counter[str] = Counter()
        for reference in self._pools.valuerefs():
            if (pool := reference()) is not None:
                namesakes[pool.name] += 1
                number = namesakes[pool.name]
                named[pool.name if number == 1 else f"{pool.name} #{number}"] = pool

        busiest = sorted(named, key=lambda name: -named[name].state.in_use)[:_MAX_SHOWN]
        return tuple(replace(snapshot_of_pool(named[name], current_caller), name=name) for name in sorted(busiest))


def snapshot_of_pool(pool: AppPool, current_caller: CurrentCaller) -> AppPoolSnapshot:
    held, waiting = pool.holdings()
    now = pool.clock()
    customer_of = partial(_customer_of, _accounts_by_key(held), current_caller)
    rows = [
        PlacesHeld(customer=customer_of(one), route=one.route, held=1, longest_s=now - one.taken_at) for one in held
    ]
    rows += [PlacesHeld(customer=customer_of(claim), route=claim.route, waiting=number) for claim, number in waiting]

    state = pool.state
    # Code outside requests that waits in the library's own pool is counted as if it had its place.
    return AppPoolSnapshot(
        name=pool.name,
        size=state.size,
        in_use=min(len(held), state.size),
        waiting=state.waiting,
        holders=largest_holders(rows),
    )


def _named_account(holding: Holding) -> str:
    return holding.borrower.named_account() if isinstance(holding, PlaceClaim) else ""


def _accounts_by_key(held: Iterable[Holding]) -> dict[str, str]:
    """Return whom the app has named for new keys. The directory learns that only from their responses."""
    accounts = {}
    for holding in held:
        caller = holding.caller
        if caller is not None and caller.is_unnamed and (account := _named_account(holding)):
            accounts[caller.key] = account
    accounts.pop(NO_KEY, None)
    return accounts


def _customer_of(accounts_by_key: Mapping[str, str], current_caller: CurrentCaller, holding: Holding) -> str:
    caller = holding.caller
    if caller is None:
        return ""
    if not caller.is_unnamed:
        return caller.account
    named = _named_account(holding) or accounts_by_key.get(caller.key)
    return named or current_caller(caller, holding.route).account
