"""The pacer's link to Redis, through which all processes that use an API key share its limits and cooldowns.

A sync thread reserves send times (moments at which the rate allows one request), slots and costs in Redis, so the
pacer's lock is never held during I/O. If a 429 does not name its scope, one process sends a request unlike the rejected
one, the probe, to find out whether the whole key is limited.

Redis is *away* from any call that fails until a ``CircuitBreaker`` has let one succeed. One rule then holds for
all limits, also in ``redis_ledgers.py``: jobs wait, and a transport keeps to an even share among the processes that
Redis has last seen. What it spends meanwhile is reported afterwards.
"""

from __future__ import annotations

import logging
import secrets
import threading
import time
from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from itertools import islice
from math import inf
from typing import Final

from ezthrottle_provider.outbound.ratelimit.former_limits import carry_cooldowns
from ezthrottle_provider.sharing.circuit_breaker import CircuitBreaker
from ezthrottle_provider.sharing.connection.client import RedisClient
from ezthrottle_provider.sharing.connection.errors import BadReplyError, RedisUnavailableError

from .key_state import KeyState
from .round_trip import NAMES, RoundTrip
from .slots import Slots
from .waiting_line import PacerWaiter

_log = logging.getLogger(__name__)

# A background thread exits after this long without work.
THREAD_IDLE_S: Final = 5.0
# More send times are requested this long before the last reserved one.
_PREFETCH_S: Final = 0.02
# A request waits no longer than this for a reply.
_REDIS_TIMEOUT_S: Final = 0.25
# After an outage, a process also keeps to its share for this long, until the others have noticed that Redis is back.
_REJOIN_S: Final = 1.5
# At high rates, a reserved time may be used this late.
_SEND_TOLERANCE_S: Final = 0.005
_MAX_KEYS_PER_SYNC: Final = 500


def redis_connector(redis_url: str) -> Callable[[], RedisClient]:
    """Return a factory of Redis clients for a pacer. Raises ``ConfigError`` for a bad URL, or without redis-py."""
    connect = partial(RedisClient, redis_url, None, names=NAMES)
    # Creating a client checks the URL, and opens no connection.
    connect()
    return connect


class RedisLink:
    """The Redis side of one ``Pacer``, under the pacer's lock. Without ``connect`` it does nothing.

    ``only_budgets`` is for jobs, which share all other limits through their store, and wait while Redis is away.
    """

    def __init__(self, connect: Callable[[], RedisClient] | None, lock: threading.RLock, only_budgets: bool) -> None:
        self.enabled = connect is not None
        self.is_sharing = self.enabled  # requests wait for what Redis grants; if not, they keep to the process's share
        self.closed = False
        self.changed = threading.Condition(lock)  # wakes the pacer's granter thread, which lets requests start
        self._sync_wanted = threading.Condition(lock)  # wakes the sync thread
        self._synced = threading.Condition(lock)
        self._connect = connect
        self._only_budgets = only_budgets
        self._process = secrets.token_hex(8)
        self._breaker = CircuitBreaker()
        self._rejoined_at = -inf  # until then, a request needs both a grant from Redis and room in the share
        self._keys_to_sync: dict[KeyState, None] = {}
        self._claim_at: dict[Slots, float] = {}  # when the next claim to some slots is due
        self._claims: list[tuple[float, int, Slots]] = []  # a heap of ``_claim_at``, with stale entries too
        self._thread_running = False
        self._trip_began_at = inf  # of the round trip that is under way

    def close_locked(self) -> None:
        """Let the sync and granter threads exit as soon as they are idle."""
        self.closed = True
        self.changed.notify()
        self._sync_wanted.notify()

    def reopen_locked(self) -> None:
        """Undo ``close_locked``, as there is a new request."""
        self.closed = False

    def wake_granter(self) -> None:
        with self.changed:
            self.changed.notify()

    def request_sync_locked(self, key: KeyState) -> None:
        """Include a key, and its accounts, in the next round trip to Redis."""
        self._keys_to_sync[key] = None
        for account in key.accounts:
            self._keys_to_sync[account] = None
        self._wake_thread_locked()

    def schedule_claim_locked(self, slots: Slots, at: float) -> None:
        """Send Redis the process's claim to some slots by this time; infinity changes nothing."""
        if self.enabled and not self._only_budgets and at < self._claim_at.get(slots, inf):
            self._claim_at[slots] = at
            heappush(self._claims, (at, id(slots), slots))
            self._wake_thread_locked()

    def has_slot_locked(self, slots: Slots, now: float) -> bool:
        """Return whether a limit on concurrency allows another request."""
        if not self.is_sharing or now >= self._trip_began_at + _REDIS_TIMEOUT_S:
            return slots.is_within_share
        return bool(slots.free) and (now >= self._rejoined_at or slots.is_within_share)

    def want_slots_locked(self, key: KeyState, now: float) -> None:
        """Ask for the slots of a key's next requests. A slot of the total is wanted only with one of the key."""
        if not self.enabled or self._only_budgets:
            return
        count = key.slots_wanted(now)
        for slots in key.all_slots:
            self.schedule_claim_locked(slots, slots.set_demand(now, key, count))
            count = int(min(count, slots.free, max(0, key.limiter.concurrency_limit - key.in_flight)))

    def flush_claims(self, timeout_s: float) -> None:
        """Send at once the claims that give slots back, and wait for that."""
        with self.changed:
            giving = [slots for _, _, slots in self._claims if slots.limit and not slots.in_flight]
            for slots in giving:
                self.schedule_claim_locked(slots, time.monotonic())
            if self.is_sharing and not self._only_budgets:
                self._synced.wait_for(partial(self._has_sent, giving), timeout_s)

    def _has_sent(self, all_slots: list[Slots]) -> bool:
        now = time.monotonic()
        return self._trip_began_at == inf and all(self._claim_at.get(slots, inf) > now for slots in all_slots)

    def _wake_thread_locked(self) -> None:
        if not self._thread_running:
            threading.Thread(target=self._run, name="ezthrottle-pace", daemon=True).start()
            self._thread_running = True
        self._sync_wanted.notify()

    def next_send_at_locked(self, key: KeyState, now: float) -> float:
        """Return the key's next reserved send time, or when to check again. Without Redis, keep to the share."""
        limiter = key.limiter
        if self.is_sharing and now < min(self._rejoined_at, key.send_times.share_due_at):
            return key.send_times.share_due_at
        # Only a response opens a burst.
        if limiter.burst > 1 and not limiter.responses and limiter.next_start_at > now:
            return limiter.next_start_at
        return self._reserved_send_at_locked(key, now)

    def _reserved_send_at_locked(self, key: KeyState, now: float) -> float:
        limiter = key.limiter
        send_times = key.send_times
        times = send_times.reserved

        # Drop send times missed by more than this: a request sent so late would come too close to the next one.
        tolerance_s = min(1.0 / limiter.rps, max(0.5 / limiter.rps, _SEND_TOLERANCE_S))
        while times and times[0] < now - tolerance_s:
            times.popleft()

        needs_more = len(key.waiting) > len(times) and (not times or times[-1] < now + _PREFETCH_S)
        if needs_more and send_times.request_batch(now):
            self.request_sync_locked(key)

        if self.is_sharing:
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
        if not self.is_sharing or key.cooldown_sync.synced_at >= waiter.arrived_at:
            return now
        self.request_sync_locked(key)
        return waiter.arrived_at + _REDIS_TIMEOUT_S

    def carry_cooldowns_locked(self, key: KeyState, waiter: PacerWaiter, now: float) -> None:
        """Start and share the cooldowns that older versions have for a request under another name."""
        for deadlines in filter(None, key.cooldown_sync.formers.values()):
            carry_cooldowns(key.cooldowns, now, deadlines, waiter.former_scopes(), waiter.scopes())
            if key.cooldowns.unpublished and self.is_sharing:
                self.request_sync_locked(key)

    def request_budget_locked(self, key: KeyState, now: float, check_at: float) -> float:
        """Ask Redis to reserve the costs of the key's waiters. Return when to check again: usually ``check_at``."""
        if not self.is_sharing:
            return check_at
        if not key.spending.reports.is_sync_pending and key.needing_reservation(now):
            key.spending.reports.begin_sync()
            self.request_sync_locked(key)
        return check_at if check_at > now else now + _REDIS_TIMEOUT_S

    def claim_probe_locked(self, key: KeyState, now: float) -> float:
        """Compete with other processes for the one probe of a cooldown. Return when to check again."""
        if key.probe.compete(now):
            self.request_sync_locked(key)
        return min(key.limiter.not_before, key.probe.poll_at)

    def check_resumed_locked(self, key: KeyState, now: float, waiting_since: float) -> bool:
        """Ask Redis whether a key's cooldown was lifted, if that is due. Return whether a reply is expected."""
        if not self.enabled or not key.cooldown_sync.needs_resume_check(now, waiting_since):
            return False
        self.request_sync_locked(key)
        return self.is_sharing

    def _run(self) -> None:
        """Run the sync thread until nothing has needed a sync for a while."""
        assert self._connect is not None
        client: RedisClient | None = None
        while (trip := self._wait_for_trip()) is not None:
            failure = None
            try:
                client = client or self._connect()
                trip.send(client, self._process)
            except RedisUnavailableError as error:
                failure = error.advice
            except Exception as error:  # no request may fail because of Redis
                failure = str(error) if isinstance(error, BadReplyError) else type(error).__name__

            # All replies are applied under one lock, so that no send time is used during a new cooldown.
            with self.changed:
                self._apply_locked(trip, failure)

        if client is not None:
            client.close()

    def _wait_for_trip(self) -> RoundTrip | None:
        """Wait until a round trip is due, and the breaker allows it. None means that the thread must exit."""
        with self.changed:
            idle_until = time.monotonic() + THREAD_IDLE_S
            while (at := self._next_trip_at_locked()) > (now := time.monotonic()):
                is_idle = at == inf and (self.closed or now >= idle_until)
                if is_idle or (self.closed and not self._breaker.is_closed):
                    self._thread_running = False
                    return None
                self._sync_wanted.wait((idle_until if at == inf else at) - now)

            keys = list(islice(self._keys_to_sync, _MAX_KEYS_PER_SYNC))
            for key in keys:
                del self._keys_to_sync[key]
            self._trip_began_at = now
            slots = self._due_slots_locked(now, keys)
            # A reply that comes too late loses what it grants, so no budget is asked for until Redis answers in time.
            is_probe = not self._breaker.is_closed
            self._breaker.allows(now)
            return RoundTrip(keys, slots, with_cooldowns=not self._only_budgets, is_probe=is_probe)

    def _next_trip_at_locked(self) -> float:
        claims = self._claims
        while claims and claims[0][0] != self._claim_at.get(claims[0][2]):
            heappop(claims)
        claim_at = claims[0][0] if claims else inf
        at = -inf if self._keys_to_sync else claim_at
        return max(at, self._breaker.probe_at or -inf)

    def _due_slots_locked(self, now: float, keys: list[KeyState]) -> list[Slots]:
        """Take the claims that are due, and those of keys that may have to learn their limit before they send."""
        due: dict[Slots, None] = {}
        if not self._only_budgets:
            due = {key.slots: None for key in keys if key.slots.is_used and not key.slots.limit}
        while self._claims and self._claims[0][0] <= now and len(due) < _MAX_KEYS_PER_SYNC:
            at, _, slots = heappop(self._claims)
            if at == self._claim_at.get(slots):
                due[slots] = None
        for slots in due:
            self._claim_at.pop(slots, None)
        return list(due)

    def _apply_locked(self, trip: RoundTrip, failure: str | None) -> None:
        now = time.monotonic()
        self._trip_began_at = inf
        if failure is None:
            self._record_success_locked(now)
        else:
            self._record_failure_locked(now, failure)

        for slots, at in trip.apply(now, is_rejoining=now < self._rejoined_at):
            self.schedule_claim_locked(slots, at)
        for key, _ in trip.costs:
            if key.spending.reports.is_sync_pending:
                self.request_sync_locked(key)
        self.changed.notify()
        self._synced.notify_all()

    def _record_success_locked(self, now: float) -> None:
        if not self._breaker.is_closed:
            _log.info("Redis is available again: the limits are shared between processes")
            self._rejoined_at = now + _REJOIN_S
        self._breaker.record_success()
        self.is_sharing = True

    def _record_failure_locked(self, now: float, failure: str) -> None:
        if self._breaker.is_closed:
            effect = (
                "jobs wait for their budgets" if self._only_budgets else "this process keeps its share of the limits"
            )
            _log.warning("Redis is unavailable, so %s: %s", effect, failure)
        self._breaker.record_failure(now)
        self.is_sharing = self._only_budgets
