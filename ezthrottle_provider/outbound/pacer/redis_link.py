"""The pacer's link to Redis, through which all processes that use an API key share its rate, budgets and cooldowns.

A sync thread reserves send times (moments at which the rate allows one request) and costs in Redis, so the pacer's lock
is never held during I/O. No request waits for a Redis that is unavailable, slow or replying nonsense: the process
continues at its last share of the rate. If a 429 does not name its scope, one process sends a request unlike the
rejected one, the probe, to find out whether the whole key is limited.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Final

from ezthrottle_provider.outbound.ratelimit.former_limits import carry_cooldowns
from ezthrottle_provider.sharing.connection.client import RedisClient, ScriptCall
from ezthrottle_provider.sharing.connection.errors import BadReplyError, RedisUnavailableError
from ezthrottle_provider.sharing.connection.key_names import KeyNames
from ezthrottle_provider.sharing.connection.scripts import RESERVE, Script, read_lua
from ezthrottle_provider.sharing.exchange.messages import RateReservation, ReserveReply, ReserveRequest
from ezthrottle_provider.sharing.pacer_messages import (
    CooldownReply,
    CooldownUpdate,
    Verdict,
    budget_call,
    cooldown_call,
    parse_cooldowns,
    parse_verdicts,
)

from .key_state import KeyState, PacerWaiter
from .resuming import ResumeCheck, needs_check
from .send_times import HORIZON_S

_log = logging.getLogger(__name__)

# A background thread exits after this long without work.
THREAD_IDLE_S: Final = 5.0
_NAMES: Final = KeyNames("outbound")
_RAISE_RATE: Final = Script("raise_rate", read_lua("raise_rate"))
# More send times are requested this long before the last reserved one.
_PREFETCH_S: Final = 0.02
# A request waits no longer than this for a reply.
_REDIS_TIMEOUT_S: Final = 0.25
# After a failure, no send times are requested for this long.
_REDIS_RETRY_S: Final = 2.0
# Redis is asked for news this often while the scope of a cooldown is unknown.
_COOLDOWN_POLL_S: Final = 0.05
# At high rates, a reserved time may be used this late.
_SEND_TOLERANCE_S: Final = 0.005
_MAX_KEYS_PER_SYNC: Final = 500


def redis_connector(redis_url: str) -> Callable[[], RedisClient]:
    """Return a factory of Redis clients for a pacer. Raises ``ConfigError`` for a bad URL, or without redis-py."""
    connect = partial(RedisClient, redis_url, None, names=_NAMES)
    # Creating a client checks the URL, and opens no connection.
    connect()
    return connect


class RedisLink:
    """The Redis side of one ``Pacer``, under the pacer's lock. Without ``connect`` it does nothing.

    ``only_budgets``: share no cooldowns. The job engine sets it, as it shares rate and cooldowns through its store.
    """

    def __init__(self, connect: Callable[[], RedisClient] | None, lock: threading.RLock, only_budgets: bool) -> None:
        self.enabled = connect is not None
        self.connected = self.enabled  # the last sync succeeded; if not, the process is in local fallback
        self.closed = False  # if set, the sync and granter threads exit as soon as they are idle
        self.changed = threading.Condition(lock)  # wakes the pacer's granter thread, which lets requests start
        self.sync_wanted = threading.Condition(lock)  # wakes the sync thread
        self._connect = connect
        self._only_budgets = only_budgets
        self._keys_to_sync: dict[KeyState, None] = {}
        self._thread_running = False
        self._retry_at = -inf

    def request_sync_locked(self, key: KeyState) -> None:
        """Include a key, and its accounts, in the next round trip to Redis."""
        self._keys_to_sync[key] = None
        for account in key.accounts:
            self._keys_to_sync[account] = None

        if not self._thread_running:
            threading.Thread(target=self._run, name="ezthrottle-pace", daemon=True).start()
            self._thread_running = True
        self.sync_wanted.notify()

    def next_send_at_locked(self, key: KeyState, now: float) -> float:
        """Return the key's next reserved send time, or when to check again. In local fallback, use the local rate."""
        limiter = key.limiter
        send_times = key.send_times
        times = send_times.reserved

        # Drop send times missed by more than this: a request sent so late would come too close to the next one.
        tolerance_s = min(1.0 / limiter.rps, max(0.5 / limiter.rps, _SEND_TOLERANCE_S))
        while times and times[0] < now - tolerance_s:
            times.popleft()

        needs_more = len(key.waiting) > len(times) and (not times or times[-1] < now + _PREFETCH_S)
        if needs_more and send_times.requested_at is None and now >= max(send_times.next_request_at, self._retry_at):
            send_times.requested_at = now
            if send_times.short_since is None:
                send_times.short_since = now
            self.request_sync_locked(key)

        if self.connected:
            if times:
                return max(times[0], limiter.next_start_at) if limiter.settings.strict else times[0]
            if send_times.requested_at is None:
                at = send_times.next_request_at
            else:
                at = send_times.requested_at + _REDIS_TIMEOUT_S
            if at > now:
                return at
        return key.local_send_at

    def cooldowns_known_at_locked(self, key: KeyState, waiter: PacerWaiter, now: float) -> float:
        """Fetch the cooldowns of other processes for a request that reserves no send time. Return when it may start."""
        if not self.connected or key.synced_at >= waiter.arrived_at:
            return now
        self.request_sync_locked(key)
        return waiter.arrived_at + _REDIS_TIMEOUT_S

    def carry_cooldowns_locked(self, key: KeyState, waiter: PacerWaiter, now: float) -> None:
        """Start and share the cooldowns that older versions have for a request under another name."""
        for deadlines in filter(None, key.formers.values()):
            carry_cooldowns(key.cooldowns, now, deadlines, waiter.former_scopes(), waiter.scopes())
            if key.cooldowns.unpublished and self.connected:
                self.request_sync_locked(key)

    def request_budget_locked(self, key: KeyState, now: float, check_at: float) -> float:
        """Ask Redis to reserve the costs of the key's waiters. Return when to check again: usually ``check_at``."""
        if not self.connected:
            return check_at
        if key.budget_sync_at is None and key.needing_reservation(now):
            key.budget_sync_at = now
            self.request_sync_locked(key)
        return check_at if check_at > now else now + _REDIS_TIMEOUT_S

    def claim_probe_locked(self, key: KeyState, now: float) -> float:
        """Compete with other processes for the one probe of a cooldown. Return when to check again."""
        candidate = key.choose_probe(now) if key.probe_candidate is None else None
        # Redis is polled even without a candidate, because another process may have probed.
        if candidate is not None or now >= key.polled_at + _COOLDOWN_POLL_S:
            key.probe_candidate = candidate or key.probe_candidate
            key.polled_at = now
            self.request_sync_locked(key)
        return min(key.limiter.not_before, key.polled_at + _COOLDOWN_POLL_S)

    def check_resumed_locked(self, key: KeyState, now: float, waiting_since: float) -> bool:
        """Ask Redis whether a key's cooldown was lifted, if that is due. Return whether a reply is expected."""
        if not self.enabled or now < self._retry_at or not needs_check(key, now, waiting_since):
            return False
        self.request_sync_locked(key)
        return self.connected

    def _run(self) -> None:
        """Run the sync thread until no key has needed a sync for a while."""
        assert self._connect is not None
        client: RedisClient | None = None
        while keys := self._wait_for_keys():
            with self.changed:
                trip = _RoundTrip(keys, with_cooldowns=not self._only_budgets)

            failure = None
            try:
                client = client or self._connect()
                trip.send(client)
            except RedisUnavailableError as error:
                failure = error.advice
            except Exception as error:  # no request may fail because of Redis
                failure = str(error) if isinstance(error, BadReplyError) else type(error).__name__

            # All replies are applied under one lock, so that no send time is used during a new cooldown.
            with self.changed:
                self._apply_locked(trip, failure)

        if client is not None:
            client.close()

    def _wait_for_keys(self) -> list[KeyState]:
        """Wait for keys to sync. An empty list means that the thread must exit."""
        with self.changed:
            self.sync_wanted.wait_for(lambda: self._keys_to_sync or self.closed, THREAD_IDLE_S)
            keys = list(self._keys_to_sync)[:_MAX_KEYS_PER_SYNC]
            for key in keys:
                del self._keys_to_sync[key]
            self._thread_running = bool(keys)
            return keys

    def _apply_locked(self, trip: _RoundTrip, failure: str | None) -> None:
        now = time.monotonic()
        trip.apply(now)

        if failure is not None:
            if self.connected:
                _log.warning("Redis is unavailable, so this process keeps its last share of the rate: %s", failure)
            self._retry_at = now + _REDIS_RETRY_S
        elif not self.connected:
            _log.info("Redis is available again: the rate is shared between processes")
        self.connected = failure is None

        for key, _ in trip.costs:
            if key.budget_sync_at is not None:
                self.request_sync_locked(key)
        self.changed.notify()


class _RoundTrip:
    """One sync of several keys. Construct and ``apply`` it under the pacer's lock; ``send`` it outside."""

    def __init__(self, keys: list[KeyState], *, with_cooldowns: bool) -> None:
        now = time.monotonic()
        self._began_at = now
        self._keys = keys
        counts = [0 if key.send_times.requested_at is None else key.send_times_wanted for key in keys]
        self._rates = tuple(
            RateReservation(key.name, max(1, round(1e6 / key.limiter.rps)), count)
            for key, count in zip(keys, counts, strict=True)
        )
        self._wants_times = [count > 0 for count in counts]
        self._raised = self._raised_intervals()

        # For each key whose budgets need a sync: the waiters whose costs are to be reserved.
        self.costs = [(key, key.needing_reservation(now)) for key in keys if key.budget_sync_at is not None]
        self._budgets = [key.build_budget_request(now, waiters) for key, waiters in self.costs]
        self._cooldowns = [key.build_cooldown_report(now) for key in keys] if with_cooldowns else []
        self._formers = [(key, name) for key in keys for name in key.formers] if with_cooldowns else []
        self._cooldowns += [CooldownUpdate(name, 0, {}) for _, name in self._formers]
        self._resumed = ResumeCheck(keys if with_cooldowns else ())

        # The replies keep these values if the round trip fails.
        self._cooldown_replies: Sequence[CooldownReply | None] = [None] * len(self._cooldowns)
        self._reserved: ReserveReply | None = None
        self._verdicts: Sequence[Sequence[Verdict]] = ()  # by key and waiter: whether its cost was reserved

    def send(self, client: RedisClient) -> None:
        """Run all scripts in one round trip, and parse their replies."""
        request = ReserveRequest(round(HORIZON_S * 1e6), self._rates)
        calls: list[ScriptCall] = [(RESERVE, request.keys(_NAMES), request.arguments())]
        if self.costs:
            calls.append(budget_call(_NAMES, self._budgets))
        if self._raised:
            names = [_NAMES.key("pace:" + key.name) for key in self._raised]
            calls.append((_RAISE_RATE, names, [str(request.horizon_us + one) for one in self._raised.values()]))
        if self._resumed.keys:
            calls.append(self._resumed.call())
        if self._cooldowns:
            calls.append(cooldown_call(_NAMES, self._cooldowns))

        replies = client.call(calls)
        if self._cooldowns:
            self._cooldown_replies = parse_cooldowns(replies[-1], len(self._cooldowns))
        if self._resumed.keys:
            self._resumed.parse(replies[-2])
        reserved = ReserveReply.parse(replies[0], request)
        if self.costs:
            self._verdicts = parse_verdicts(replies[1], self._budgets)
        # This comes last, so that no send times are used if any reply is bad.
        self._reserved = reserved

    def apply(self, now: float) -> None:
        self._resumed.apply_locked(now)
        for key, update, reply in zip(self._keys, self._cooldowns, self._cooldown_replies, strict=False):
            key.apply_cooldown_reply(now, update, reply)
            key.synced_at = self._began_at
        for (key, name), reply in zip(self._formers, self._cooldown_replies[len(self._keys) :], strict=True):
            if reply is not None and name in key.formers:
                key.formers[name] = {scope: now + left_s for scope, left_s in reply.deadlines.items()}

        self._apply_send_times(now)

        # Units that were refunded during the round trip need another round trip.
        for key, _ in self.costs:
            key.budget_sync_at = now if key.unsent_unused and self._verdicts else None
        for (key, waiters), verdicts in zip(self.costs, self._verdicts, strict=False):
            key.apply_budget_reply(now, waiters, verdicts)

    def _apply_send_times(self, now: float) -> None:
        for index, key in enumerate(self._keys):
            if not self._wants_times[index]:
                continue
            key.send_times.requested_at = None
            if self._reserved is None:
                continue
            times = self._reserved.times[index]
            if times or key in self._raised:
                key.send_times.booked_interval_us = self._rates[index].interval_us
            if times:
                local_times = [now + (at_us - self._reserved.at_us) / 1e6 for at_us in times]
                key.send_times.add_batch(local_times, now, key.limiter.rps)
            else:
                key.send_times.back_off(now, key.limiter.rps)

    def _raised_intervals(self) -> dict[KeyState, int]:
        """Return the keys that may be waiting for the interval of a lower rate, with their new intervals in µs."""
        rates = zip(self._keys, self._rates, strict=True)
        return {key: rate.interval_us for key, rate in rates if key.send_times.may_wait_for_old_rate(rate.interval_us)}
