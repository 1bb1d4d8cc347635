"""An independent record of what happened in a simulation, against which the invariants are checked."""

from collections import defaultdict, deque
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Any

from ezthrottle_provider.sharing.exchange.fair_share import _MAX_CALM_ACCOUNTS

from . import invariants

if TYPE_CHECKING:
    from collections.abc import Iterable

    from ezthrottle_provider.sharing.exchange.messages import ChargeReply, ChargeRequest, SyncReply, SyncRequest

    from .hosts import Host, Request

__all__ = ["Measurements"]

# A process may use a lease for this long after the store has lost it.
EXCUSED_S = 1.5
# After this time without a report, a customer is idle. The store counts in milliseconds.
_QUIET_US = 1_999_000
# The store's clock may jump by half of the margin by which leases expire early.
_TOLERATED_STEP_S = 0.05


@dataclass(slots=True)
class Granted:
    """What its messages and their replies have left a process of one limit."""

    slots: int = 0
    own: int = 0  # of these, the ones that the store has granted; the others were taken in local fallback
    ends_at: float = -inf  # on the clock of the process
    is_contended: bool = False  # requests waited, and other processes used the limit too


class Measurements:
    """Records waiting and served requests, reported charges, leases, and the store's data losses."""

    def __init__(self) -> None:
        self.starts = self.syncs = self.calls = 0
        self.starts_fallback = 0
        self.starts_excused = 0  # above a limit, because the store had lost leases
        self.largest = 0.001  # the largest charge of a request
        self.widest = 0.0  # spread between two customers, as a part of its bound
        self.served: dict[str, float] = defaultdict(float)  # by customer, normalised
        self.served_by: dict[tuple[str, str, str], float] = defaultdict(float)  # by process, pool and account
        self.reported_by: dict[tuple[str, str, str], float] = defaultdict(float)
        self.numbers: dict[tuple[str, str], int] = {}  # of the last message sync_built, by process and pool
        self.applied: dict[tuple[str, str], int] = {}  # of the last message that the store took in
        # When each account was last reported, by pool and account, on the store's clock.
        self.reported_us: dict[tuple[str, str], int] = {}
        self.granted: dict[tuple[str, str], Granted] = defaultdict(Granted)  # by process and limit
        # The running requests under each limit, and whether the store must have known of each all the time.
        self.running: dict[str, dict[Request, bool]] = defaultdict(dict)
        self.full_at: dict[str | tuple[str, str], float] = defaultdict(float)  # by limit, or by process and pool
        self.line_anchors: dict[tuple[str, str], tuple[int, int, float]] = {}
        self.backlogs: dict[str, int] = defaultdict(int)  # how often each customer has begun to wait anywhere
        # Each customer's leaky bucket in each process: the starts above its rate, and the time of the last one.
        self.levels: dict[tuple[str, str], tuple[float, float]] = {}
        self.waiting: dict[str, dict[str, int]] = defaultdict(lambda: defaultdict(int))  # by customer and process
        # A customer's epoch ends when it waits in other processes than before, or is served out of turn.
        self.epochs: dict[str, int] = defaultdict(int)
        self.anchors: dict[tuple[str, str], tuple[int, int, float, float]] = {}  # where a pair of customers stood
        self.last_starts: dict[tuple[str, str, str], float] = {}  # by process, pool and customer
        self.starts_at: dict[tuple[str, str], deque[float]] = defaultdict(lambda: deque(maxlen=200))
        # When each process received its last two replies.
        self.replied_at: dict[str, tuple[float, float]] = {}
        self.unsure: set[str] = set()  # processes that may have dropped charges, as after a long time without a reply
        self.excused_until = 0.0
        self.set_back_s = 0.0  # the store's clock, by steps that others have not made up for

    # -- requests -----------------------------------------------------------------------------------------------------

    def waits(self, request: Request, now: float) -> None:
        """Note that a request waits."""
        id_ = request.client.customer.id
        places = self.waiting[id_]
        if not places:
            self.backlogs[id_] += 1
        places[request.host.name] += 1
        if places[request.host.name] == 1:
            self.epochs[id_] += 1

    def stops_waiting(self, request: Request, now: float) -> None:
        """Note that a request has left the queue."""
        id_ = request.client.customer.id
        places = self.waiting[id_]
        places[request.host.name] -= 1
        if not places[request.host.name]:
            del places[request.host.name]
            self.epochs[id_] += 1

    def started(self, request: Request, now: float, limits: Iterable[str]) -> None:
        """Note a start under these limits."""
        for limit in limits:
            self.running[limit][request] = now >= self.excused_until
        client = request.client
        place = request.host.name, client.pool
        self.starts += 1
        if request.ticket in request.ticket.pool.promoted:
            self.epochs[client.customer.id] += 1
        self.last_starts[(*place, client.customer.id)] = now
        self.starts_at[place].append(now)

    def ended(self, request: Request, now: float, charged: float) -> None:
        """Note what a request was charged in the end."""
        for running in self.running.values():
            running.pop(request, None)
        client = request.client
        customer = client.customer
        if charged > self.largest:
            self.largest = charged
        amount = charged / customer.limits.weight
        self.served[customer.id] += amount
        account = ("c/" if customer.verified else "u/") + customer.id
        if customer.tier is None:
            self.served_by[request.host.name, client.pool, account] += amount

    def died(self, host: Host, now: float) -> None:
        """Note that a process is gone, with all that ran and waited there."""
        for running in self.running.values():
            for request in host.requests:
                running.pop(request, None)
        for id_, places in self.waiting.items():
            if places.pop(host.name, 0):
                self.epochs[id_] += 1

    # -- syncs --------------------------------------------------------------------------------------------------------

    def sync_begins(self, host: Host) -> None:
        """Note if a process has charged more flows than it reports while it is calm. It drops the lightest then."""
        pools = host.scheduler.pools.values()
        charged = max(len(pool.peers.unsynced) for pool in pools)
        if charged > _MAX_CALM_ACCOUNTS:
            self.unsure.add(host.name)

    def sync_built(self, host: Host, sync: SyncRequest) -> None:
        """Note the charges that a process reports, once for each message, and the slots that it keeps."""
        self.syncs += 1
        self.calls += len(sync)
        # Redis may have seen any of the messages since the last reply.
        for report in sync.line.reports if sync.line else ():
            granted = self.granted[host.name, report.name]
            granted.slots = min(granted.slots, report.kept)
            granted.own = min(granted.own, report.kept) if sync.built_at < granted.ends_at else 0
        for (process, limit), granted in self.granted.items():
            # A process drops what it knows of a limit that it does not use.
            if process == host.name and host.state.shares.find_line(limit) is None:
                granted.is_contended = False
        for charge in sync.charges:
            invariants.accounts_are_unique(charge)
            if self.numbers.get((host.name, charge.pool)) != charge.sequence:
                self.numbers[host.name, charge.pool] = charge.sequence
                for account in charge.accounts:
                    if account.name[0] in "cu":
                        self.reported_by[host.name, charge.pool, account.name] += account.delta

    def charge(self, simulation, now_us: int, message: ChargeRequest) -> ChargeReply:
        """Send a message to the store, and check how it changed the tags."""
        store = simulation.store
        pool = store._pools.get(message.pool)
        before: dict[str, float | None] = {a.name: pool.tags.get(a.name) if pool else None for a in message.accounts}
        reply = store.charge(now_us, message)
        key = message.process, message.pool
        fresh = message.sequence > self.applied.get(key, 0)
        if fresh:
            self.applied[key] = message.sequence
        tags = store._pools[message.pool].tags
        for account in message.accounts:
            reported = message.pool, account.name
            quiet = now_us - self.reported_us.get(reported, 0) > _QUIET_US
            invariants.charges_are_applied_once(
                account, before[account.name], tags.get(account.name), fresh=fresh, quiet=quiet
            )
            if fresh and (account.delta or account.joined or account.weight):
                self.reported_us[reported] = now_us
        return reply

    def leases_applied(self, host: Host, sync: SyncRequest, replies: SyncReply) -> None:
        """Note which leases a reply gives a process. A degraded one takes none."""
        if sync.line is None or replies.granted is None or host.state.alone:
            return
        for report, grant in zip(sync.line.reports, replies.granted.grants, strict=True):
            more = grant.spare + sum(map(sum, grant.turns.values()))
            self.granted[host.name, report.name] = Granted(
                slots=report.kept + more,
                own=self.granted[host.name, report.name].own + more,
                ends_at=sync.built_at + sync.line.ttl_ms / 1000.0,
                # A process drops the reply to its first message if the store has just lost data.
                is_contended=grant.is_contended and grant.workers > 1 and bool(sync.line.epoch),
            )

    def line_called(self, limit: str, now: float) -> None:
        """Note that the store may have given away the slots of requests whose lease has ended."""
        running = self.running[limit]
        for request in running:
            host = request.host
            if host.clock(now) >= self.granted[host.name, limit].ends_at - _TOLERATED_STEP_S:
                running[request] = False

    def running_in(self, host: Host, limit: str) -> int:
        """Return how many requests run under a limit in one process."""
        return sum(request.host is host for request in self.running[limit])

    def reply_received(self, host: Host, now: float) -> None:
        """Note that a process received a reply."""
        before, last = self.replied_at.get(host.name, (host.begins_at, host.begins_at))
        if now - before > invariants.FORGETTING_S:  # what it charges while a message is under way waits for the next
            self.unsure.add(host.name)
        self.replied_at[host.name] = last, now

    # -- the store ----------------------------------------------------------------------------------------------------

    def store_lost_data(self, now: float, *, is_noticed: bool = False) -> None:
        """Note that the store was emptied, or lost its last writes. If that ``is_noticed``, limits must hold."""
        self.reported_us.clear()
        if not is_noticed:
            self.excused_until = max(self.excused_until, now + EXCUSED_S)

    def store_clock_stepped(self, now: float, step_s: float) -> None:
        """Note a step of the store's clock: forward, it ends leases that their holders still believe in."""
        self.set_back_s = max(0.0, self.set_back_s - step_s)
        if step_s > _TOLERATED_STEP_S:
            self.excused_until = max(self.excused_until, now + EXCUSED_S)

    def figures(self) -> dict[str, Any]:
        """Return the totals of a run."""
        return {
            "starts": self.starts,
            "syncs": self.syncs,
            "calls": self.calls,
            "starts_fallback": self.starts_fallback,
            "starts_excused": self.starts_excused,
        }
