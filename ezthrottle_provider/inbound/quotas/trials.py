"""Lets a request with a credential reach the app although the quota of its address is used up.

Only the app can tell a customer's key from a guess, so such a request runs *on trial*. It *fails* if the app names
nobody. The ledger counts an address's failures, so the bounds hold over all workers:

1. A failure that has done what the quota limits *closes* its route for that kind of credential: the handler has worked
   for an anonymous caller, or may have checked a password. That lasts five minutes, or for an unsafe request until the
   quota's window ends.
2. Any other failure is a *guess*. An address has one every five minutes, and four spare ones in each window.

A trial holds its place in these counts until it ends, so that parallel ones cannot exceed them.
"""

from collections.abc import Sequence
from http import HTTPStatus
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from ezthrottle_provider.inbound.identity.habits import Credential
from ezthrottle_provider.inbound.identity.key_owners import AUTH_FAILURES
from ezthrottle_provider.ledger.ledger import Ledger
from ezthrottle_provider.ledger.patience import Patience
from ezthrottle_provider.ledger.steps import IGNORES, REJECTS, Entry, Step
from ezthrottle_provider.loops.steps import Steps

from .charges import Charge, Charges
from .labels import route_digest
from .shortage import MAX_HOLD_WAIT_S, NO_SHORTAGE, RUNNING_RETRY_S, Shortage

_PAUSE_S: Final = 300
_SPARE_GUESSES: Final = 4  # for a few stale or mistyped keys behind one address
# Each route allows one failure, and an app without route templates has as many routes as a caller invents.
_MAX_CLOSED: Final = 100


class Trial(Struct):
    """A request of an address whose credential the app has yet to check. Within the quota, it holds nothing."""

    charges: Charges
    credential: Credential
    is_over_quota: bool
    closings: Sequence[Entry] = ()
    guess: Entry | None = None


def may_try(credential: Credential, shortage: Shortage, *, has_customers: bool) -> bool:
    """A quota on failures is the app's own bound on guesses, so only a token that may be read gets past it."""
    if credential.has_failed or shortage.awaits_attempts:
        return False
    if shortage.counts_failures:
        return credential.kind == "token" and (credential.is_checked or (credential.is_safe and has_customers))
    return True


class Trials:
    """Thread-safe."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger

    def begin(self, trial: Trial, shortage: Shortage, patience: Patience) -> Steps[Shortage]:
        """Return ``NO_SHORTAGE`` if the request may run, and else its shortage. ``end`` must follow."""
        credential = trial.credential
        now = self._ledger.clock()
        short = [charge for charge in trial.charges.items if charge.is_short]
        gates = [_closing(charge, credential, now) for charge in short]
        # Unsafe requests take turns, since each of them may close the route.
        closings = [] if credential.is_safe else [_held(gate) for gate in gates]
        gates = closings or gates
        if not credential.is_checked:
            gates = [*gates, *(_all_closings(charge, credential, now) for charge in short)]

        waits = []
        is_temporary = False
        for guess in _guesses(short[0], credential, shortage, now):
            entries = gates if guess is None else [*gates, guess]
            outcome = yield from self._ledger.apply(Step(entries), patience)
            if outcome.is_applied:
                trial.closings = closings
                trial.guess = guess
                return NO_SHORTAGE

            full = [pair for pair in zip(entries, outcome.counts, strict=True) if not pair[1].has_room(pair[0])]
            ends = [count.ends for entry, count in full if count.is_used_up(entry)]
            waits.append(max(ends) - now if ends else RUNNING_RETRY_S)
            is_temporary |= not ends and all(now - count.opened_at < MAX_HOLD_WAIT_S for _, count in full)
        return shortage._replace(wait_s=min(shortage.wait_s, *waits), is_temporary=is_temporary)

    def end(self, trial: Trial, failure: int | None) -> None:
        """Give back what a trial holds, and count its ``failure``: the status of its response, or 0 without one."""
        changes = {entry.label: entry.reversed() for entry in (*trial.closings, trial.guess) if entry is not None}
        if failure is not None:
            for entry in self._costs_of(trial, failure):
                changes.setdefault(entry.label, replace(entry, check=IGNORES, cost=0, opens=0)).cost += 1
        if changes:
            self._ledger.post(Step(list(changes.values()), (), "add"))

    def _costs_of(self, trial: Trial, status: int) -> list[Entry]:
        now = self._ledger.clock()
        credential = trial.credential
        limits = [charge for charge in trial.charges.items if charge.quota.rejects and not charge.quota.statuses]
        closed = [charge for charge in limits if _closes(trial, charge, status)]
        if not closed:
            return [] if trial.guess is None else [trial.guess]

        closings = [_closing(charge, credential, now) for charge in closed]
        if trial.is_over_quota:
            return closings + [_all_closings(charge, credential, now) for charge in closed]
        return [entry for entry in closings if not self._is_known(entry, now)]

    def _is_known(self, closing: Entry, now: float) -> bool:
        count = self._ledger.last_count(closing, now)
        return count is not None and count.is_used_up(closing)


def _closes(trial: Trial, charge: Charge, status: int) -> bool:
    """Within the quota, unsafe requests close a route too. So the cookies of a browser earn it no further login."""
    credential = trial.credential
    was_served = 0 < status < HTTPStatus.BAD_REQUEST
    if credential.is_safe:
        return trial.is_over_quota and was_served and not credential.is_checked
    if credential.is_checked:
        return trial.is_over_quota and was_served
    may_be_login = bool(charge.quota.route) and (trial.is_over_quota or status not in AUTH_FAILURES)
    return was_served or may_be_login


def _guesses(charge: Charge, credential: Credential, shortage: Shortage, now: float) -> list[Entry | None]:
    """Return the counters of which a trial needs one."""
    regular = _held(Entry(charge.entry.account, "guesses", "fixed-window", 1, _PAUSE_S, now + _PAUSE_S, REJECTS))
    if shortage.counts_failures or not (credential.is_checked or credential.is_safe):
        return [regular]
    if credential.was_accepted and credential.is_checked:
        return [None]
    return [_held(_in_window_of(charge, "guesses", _SPARE_GUESSES)), regular]


def _closing(charge: Charge, credential: Credential, now: float) -> Entry:
    # A route opens again when it names its first customer.
    name = route_digest(f"{credential.kind} {credential.route} {credential.is_checked}")
    return _lasting(_in_window_of(charge, f"closed {name}", 1), credential, now)


def _all_closings(charge: Charge, credential: Credential, now: float) -> Entry:
    name = "closed reads" if credential.is_safe else "closed writes"
    return _lasting(_in_window_of(charge, name, _MAX_CLOSED), credential, now)


def _lasting(entry: Entry, credential: Credential, now: float) -> Entry:
    return replace(entry, length_s=_PAUSE_S, ends=now + _PAUSE_S) if credential.is_safe else entry


def _in_window_of(charge: Charge, name: str, amount: int) -> Entry:
    entry = charge.entry
    label = f"{name} in {entry.label}"
    return Entry(entry.account, label, "fixed-window", amount, entry.length_s, entry.ends, REJECTS, holds_open=True)


def _held(entry: Entry) -> Entry:
    return replace(entry, cost=1, opens=1, holds_open=True)
