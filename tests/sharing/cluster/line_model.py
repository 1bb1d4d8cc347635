"""Workers that talk to the real ``line.lua`` over a bad network, and the rules that each call must follow.

The model does not predict a reply. It knows who runs and waits for what, and judges each call by its message, its
reply, its wake-ups, and the keys before and after it. The numbers of invariants are those at the head of the script.

After a loss of data, Redis cannot count the slots of a process that has not reported again. It must then grant nothing
once a message shows the loss; until one does, the limit holds only among the processes that it knows.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from itertools import count
from math import inf

from ezthrottle_provider.scheduling.line import Length
from ezthrottle_provider.sharing.exchange.line_messages import Grant, LineRequest

from .line_calls import NAME_CHARS, TTL_MS, Calls, Stored, entry, path_of, paths_above, turns_of

FREEZE_MS = 600
NODE_TTL_MS = 10_000
QUICK_MEMORY_MS = 10_000
CREDIT_REQUESTS = 3
ROUNDING = 1e-5

# The weights along each customer's path, and the estimate for one of its requests.
CUSTOMERS = {
    "a": ((1.0,), 1.0),
    "b": ((3.0,), 1.0),
    "c": ((0.5,), 0.3),
    "tier/d": ((2.0, 1.0), 1.0),
    "tier/e": ((2.0, 4.0), 2.0),
    "unverified/address/key-1": ((1.0, 1.0, 1.0), 1.0),
    "unverified/address/key-2": ((1.0, 1.0, 1.0), 0.5),
}
_NAMES = {path_of(name): name for name in CUSTOMERS}
_WEIGHTS = {
    path: weight
    for name, (weights, _) in CUSTOMERS.items()
    for path, weight in zip(paths_above(path_of(name))[1:], weights, strict=True)
}


@dataclass(eq=False)
class Worker:
    """A process. It starts a request only with a turn, or with a spare slot of a lease that has not expired."""

    name: str
    amount: int
    waiting: list[tuple[str, Length]] = field(default_factory=list)
    running: list[tuple[str, Length]] = field(default_factory=list)
    charged: Counter = field(default_factory=Counter)
    held: int = 0
    keep: int = 0
    expires_ms: float = -inf
    history: tuple[int, int] = (0, 0)
    losses: int = 0  # of Redis's data, before its last reply
    is_known: bool = True  # Redis has had its latest report since the last loss

    def entries(self):
        for name, (weights, cost) in CUSTOMERS.items():
            waiting = [self.waiting.count((name, length)) for length in Length]
            running = sum(customer == name for customer, _ in self.running)
            charged = self.charged.pop(name, 0.0)
            if any(waiting) or running or charged:
                # "a" uses the key that has not been named yet in other requests.
                key = path_of("key-1" if name == "a" else name.rpartition("/")[2])
                ended = {"charged": charged, "used_s": charged, "last_s": charged}
                known = {"weights": weights, "cost": cost, "key": key, "is_credential": "key" in name}
                yield entry(name, *waiting, running=running, **known, **ended)

    def start(self, request):
        self.waiting.remove(request)
        self.running.append(request)

    def use_spare_slots(self, now_ms):
        while self.waiting and now_ms < self.expires_ms and len(self.running) < min(self.held, self.keep):
            self.start(self.waiting[0])
        self.held = max(len(self.running), min(self.held, self.keep) if now_ms < self.expires_ms else 0)


@dataclass(frozen=True)
class Sent:
    """A message, with how often Redis had lost data before the reply whose history it repeats."""

    message: LineRequest
    losses: int


@dataclass(frozen=True)
class Heard:
    """The last message of a process that Redis has applied."""

    message: LineRequest
    at_ms: int
    spare: int  # in the reply
    keep: int  # in the reply; 0 once the process has been woken


@dataclass(frozen=True)
class Call:
    """One call that has been applied."""

    message: LineRequest
    grant: Grant
    woken: list[str]
    before: Stored
    after: Stored
    is_frozen: bool

    def new_turns(self):
        """Return the number of turns that this call has granted, by process and path."""
        turns = Counter({(name, one["path"]): one["turns"] for name, one in self.after.entries})
        waiting = {one.path: one.waiting for one in self.message.reports[0].entries}
        for name, one in self.before.entries:
            if name == self.message.process:
                turns[name, one["path"]] -= sum(map(min, one["offers"], waiting.get(one["path"], (0, 0)), strict=False))
            else:
                turns[name, one["path"]] -= one["turns"]
        return +turns


class Cluster:
    """The workers, the network and Redis. ``now_ms`` is the true time, which the server's clock need not show."""

    def __init__(self, client, script, amounts, *, has_reserve):
        self.now_ms = 0
        self.in_transit: list[Sent] = []
        self.woken: set[str] = set()
        self.snapshot = None
        self._client = client
        self._calls = Calls(client, 0, has_reserve=has_reserve, script=script)
        self._names = (f"w{number}" for number in count())
        self.workers = [Worker(next(self._names), amount) for amount in amounts]
        self._stored = self._calls.stored()
        self._heard: dict[str, Heard] = {}
        self._amount_seen_ms: dict[int, int] = {}
        self._history = (0, 0)  # of the last call
        self._losses = 0
        self._is_first_after_loss = False
        self._emptied_ms = -inf  # the first call after a flush
        self._frozen_until_ms = -inf  # at least
        self._steady_since_ms = 0  # the first call after the clock has last been set back; None until then

    # -- requests

    def submit(self, worker, customer, length, requests):
        worker.waiting += [(customer, length)] * requests
        worker.use_spare_slots(self.now_ms)

    def finish(self, worker, index, part_of_estimate):
        customer, _ = worker.running.pop(index % len(worker.running))
        worker.charged[customer] += CUSTOMERS[customer][1] * part_of_estimate
        worker.use_spare_slots(self.now_ms)

    # -- faults

    def pass_time(self, ms):
        self.now_ms += ms
        self._calls.now_ms += ms

    def set_clock_back(self, ms):
        self._calls.now_ms -= ms
        self._steady_since_ms = None

    def replace_worker(self, worker, amount):
        self.workers[self.workers.index(worker)] = Worker(next(self._names), amount)

    def take_snapshot(self):
        self.snapshot = (
            {key: self._client.dump(key) for key in self._client.scan_iter()},
            dict(self._heard),
            self._history,
        )

    def lose_data(self, *, is_rollback):
        keys, heard, self._history = self.snapshot if is_rollback else ({}, {}, (0, 0))
        self._client.flushall()
        for key, dumped in keys.items():
            self._client.restore(key, 0, dumped)
        self._heard = dict(heard)
        self._stored = self._calls.stored()
        self.snapshot = self._steady_since_ms = None
        self._frozen_until_ms = self._emptied_ms = -inf
        self._losses += 1
        self._is_first_after_loss = True
        for worker in self.workers:
            worker.is_known = False
        self.pass_time(1)  # an epoch is a time in milliseconds

    # -- messages

    def build(self, worker):
        self.woken.discard(worker.name)
        worker.use_spare_slots(self.now_ms)
        needed = len(worker.running) + len(worker.waiting)
        message = self._calls.message(
            worker.name,
            *worker.entries(),
            amount=worker.amount,
            kept=worker.held,
            wish=min(worker.amount, needed + 2) if needed else 0,
            long=sum(length is Length.LONG for _, length in worker.running),
            history=worker.history,
        )
        return Sent(message, worker.losses)

    def sync(self, worker, *, loses_reply=False):
        sent = self.build(worker)
        reply = self.deliver(sent)
        worker.is_known = True
        if loses_reply:
            return sent

        [grant] = reply.grants
        worker.history = (reply.epoch, reply.calls)
        worker.losses = self._losses
        worker.expires_ms = self.now_ms + TTL_MS
        worker.held += grant.spare + turns_of(grant)
        worker.keep = grant.keep
        for path, turns in grant.turns.items():
            for length in Length:
                for _ in range(turns[length]):
                    worker.start((_NAMES[path], length))
        if grant.spare or grant.turns:
            self._check_true_total()
        worker.use_spare_slots(self.now_ms)
        return sent

    def deliver(self, sent):
        message = sent.message
        before = self._stored
        reply = self._calls.deliver(message)
        after = self._stored = self._calls.stored()
        [grant] = reply.grants
        self.woken.update(self._calls.woken)
        if self._steady_since_ms is None:
            self._steady_since_ms = self.now_ms

        check_sums(after)
        check_order(after)
        self._check_history(sent, reply, before)
        last = self._heard.get(message.process)
        is_stale = last is not None and message.sequence <= last.message.sequence
        if is_stale and self.now_ms - last.at_ms >= TTL_MS:
            # If the process has expired, its message is a new one.
            is_stale = before.workers[message.process] == after.workers.get(message.process)
        self._check_expiry(None if is_stale else message.process)

        if is_stale:
            assert (0, {}, []) == (grant.spare, grant.turns, self._calls.woken), "5: a stale message has an effect"
            assert all(before.workers[name] == one for name, one in after.workers.items()), "5: it changes a process"
        else:
            self._heard[message.process] = Heard(message, self.now_ms, grant.spare, grant.keep)
            self._amount_seen_ms[message.reports[0].amount] = self.now_ms
            self._check_call(
                Call(message, grant, self._calls.woken, before, after, self._calls.now_ms < after.frozen_until_ms)
            )
        self._heard = {name: heard for name, heard in self._heard.items() if name in after.workers}
        self._check_reports(after)
        return reply

    # -- the rules that need the past

    def _lowest_amount(self):
        return min(one.message.reports[0].amount for one in self._heard.values() if self.now_ms - one.at_ms < TTL_MS)

    def _lowest_amount_lately(self):
        """A limit may apply for two TTLs after its last report, since the other processes repeat it in the rows."""
        is_recent = self.now_ms - self._steady_since_ms < 2 * TTL_MS
        return min(one for one, at_ms in self._amount_seen_ms.items() if is_recent or self.now_ms - at_ms < 2 * TTL_MS)

    def _check_true_total(self):
        held = sum(one.held for one in self.workers if one.is_known and self.now_ms < one.expires_ms)
        assert held <= self._lowest_amount(), "1: the workers may use more slots than the limit"

    def _check_call(self, call):
        if call.new_turns() or call.grant.spare:
            assert call.after.slots <= self._lowest_amount(), "1: a slot is granted beyond the limit"
        if self.now_ms < self._frozen_until_ms:
            assert not (call.new_turns() or call.grant.turns or call.grant.spare), "6: a slot is granted after a loss"
        check_offers(call)
        if not call.is_frozen:
            self._check_spare_slots(call)
            check_nothing_stays_free(call, self._lowest_amount_lately())
        if not self._calls.has_reserve:
            check_least_service_first(call)
            check_service_is_counted(call)

    def _check_spare_slots(self, call):
        for name in call.woken:
            self._heard[name] = replace(self._heard[name], keep=0)
        if any(call.after.nodes[""]["waiting"]):
            assert (0, 0) == (call.grant.spare, call.grant.keep), "4: spare slots while a request waits"
            assert not any(self._heard[name].keep for name in call.after.workers), "4: spare slots are not recalled"

    def _check_history(self, sent, reply, before):
        epoch, calls = sent.message.epoch, sent.message.calls
        if self._is_first_after_loss and self._history == (0, 0):
            self._emptied_ms = self.now_ms
        if sent.losses == self._losses or not epoch:
            assert self._stored.frozen_until_ms <= before.frozen_until_ms, "6: the line freezes without a loss"
        elif epoch != reply.epoch and self._steady_since_ms <= self._emptied_ms:
            self._frozen_until_ms = max(self._frozen_until_ms, self._emptied_ms + FREEZE_MS)
        elif epoch == self._history[0] and calls > self._history[1]:
            self._frozen_until_ms = self.now_ms + FREEZE_MS
        assert self._stored.frozen_until_ms <= self._calls.now_ms + FREEZE_MS, "6: the freeze is too long"
        self._is_first_after_loss = False
        self._history = (reply.epoch, reply.calls)

    def _check_expiry(self, caller):
        for name, heard in self._heard.items():
            if name == caller:
                continue
            if name in self._stored.workers:
                assert self.now_ms - max(heard.at_ms, self._steady_since_ms) < TTL_MS, "2: a process outlives its TTL"
            else:
                assert self.now_ms - heard.at_ms >= TTL_MS, "2: a process is removed before its expiry"

    def _check_reports(self, stored):
        """Invariant 2: Redis counts for each process what it has last reported, and what it has been granted since."""
        for name, worker in stored.workers.items():
            heard = self._heard[name]
            [report] = heard.message.reports
            entries = worker["entries"].values()
            reported = {one.path: (one.running, sum(one.waiting)) for one in report.entries}
            counted = {one["path"]: (one["running"], sum(one["waiting"]) + one["turns"]) for one in entries}
            assert reported == counted, "2: the requests differ from the report"
            held = report.kept + heard.spare + sum(one["turns"] for one in entries)
            assert held == worker["held"], "2: the slots differ from the report and its grants"

    # -- the end

    def drain(self):
        """Without further faults, every request runs, and then only the root is left."""
        # The reserve may hold back a slow customer until it has forgotten the last quick request.
        for _ in range((4 * TTL_MS + QUICK_MEMORY_MS) // 250 + sum(len(one.waiting) for one in self.workers)):
            self.pass_time(250)
            for worker in self.workers:
                while worker.running:
                    self.finish(worker, 0, 0.25)
                self.sync(worker)
            if not any(one.waiting or one.running for one in self.workers):
                break
        assert [] == [request for one in self.workers for request in one.waiting], "a request is stranded"

        # Calls keep the keys from expiring, which would hide what is left in them.
        last = replace(self.workers[0], name="last", held=0, charged=Counter())
        for _ in range(3):
            self.pass_time(NODE_TTL_MS * 3 // 4)
            self.sync(last)
        stored = self._stored
        left = (list(stored.nodes), stored.workers, stored.held_by_key, stored.order, list(stored.rows))
        assert ([""], {}, {}, [], [f"={last.amount}"]) == left, "something is left behind"


def check_sums(stored):
    """The counts of the nodes, of the keys and of the rows are the sums of the entries."""
    sums = defaultdict(lambda: [0, 0, 0, 0])
    by_key = Counter()
    for _, one in stored.entries:
        held = one["running"] + one["turns"]
        by_key[one["key"]] += held
        for path in paths_above(one["path"]):
            sums[path] = [total + part for total, part in zip(sums[path], (1, held, *one["waiting"]), strict=True)]
    counts = {path: [node["entries"], node["held"], *node["waiting"]] for path, node in stored.nodes.items()}
    assert {path: sums[path] for path in {*sums, *counts}} == counts, "sums: of the nodes"
    del by_key[""]
    assert +by_key == stored.held_by_key, "sums: of the keys"

    root = stored.nodes[""]
    of_workers = [sum(one[name] for one in stored.workers.values()) for name in ("held", "long", "loose")]
    of_root = [root[name] for name in ("slots", "long", "loose", "workers")]
    assert [*of_workers, len(stored.workers)] == of_root, "sums: of the root"
    waiting = [node for path, node in stored.nodes.items() if len(path) == NAME_CHARS and any(node["waiting"])]
    assert sum(node["held"] for node in waiting) == root["held_by_waiting"], "sums: of the waiting"
    in_rows = {name: int(row.split()[0]) for name, row in stored.rows.items() if not name.startswith("=")}
    assert {name: one["held"] for name, one in stored.workers.items()} == in_rows, "sums: of the rows"


def check_order(stored):
    """The order lists each waiting node under its tag, each waiting entry, each expiry, and nothing else."""
    waiting = [
        (path[:-NAME_CHARS], f"{node['tag']:025.6f}", path[-NAME_CHARS:], node)
        for path, node in stored.nodes.items()
        if path
    ]
    waiting += [(one["path"], one.get("rank"), name, one) for name, one in stored.entries]
    expected = [
        f"{length + 1}{parent}/{rank}{name}"
        for parent, rank, name, member in waiting
        for length in Length
        if member["waiting"][length]
    ]
    expected += [f"e{one['expires']:015}{name}" for name, one in stored.workers.items()]
    assert sorted(expected) == [member for member in stored.order if member[0] not in "kn"], "order: of the waiting"
    expiring = [member[16:] for member in stored.order if member[0] == "n"]
    assert sorted(filter(None, stored.nodes)) == sorted(expiring), "order: of the nodes"
    assert {member[1:] for member in stored.order if member[0] == "k"} <= set(stored.workers), "order: of the keepers"


def check_offers(call):
    """Invariant 3."""
    caller = call.message.process
    for name, one in call.after.entries:
        if name == caller:
            assert [0, 0] == one["offers"], "3: a turn is still on offer after its reply"
            assert one["turns"] == sum(call.grant.turns.get(one["path"], ())), "3: a turn is not in the reply"
    offered = {name for name, _ in call.new_turns()} - {caller}
    assert offered <= set(call.woken), "3: an offer wakes nobody"
    keepers = {member[1:] for member in call.before.order if member[0] == "k"}
    assert set(call.woken) <= offered | keepers, "3: a process is woken for nothing"


def check_nothing_stays_free(call, amount):
    """The reserve holds back no quick request of a customer that holds nothing, in its group or by its key."""
    after = call.after
    if after.slots >= amount:
        return
    for _, one in after.entries:
        holds = after.nodes[one["path"][:NAME_CHARS]]["held"] or one["key"] in after.held_by_key
        admissible = sum(one["waiting"]) if not call.grant.has_rivals else 0 if holds else one["waiting"][Length.QUICK]
        assert 0 == admissible, "a slot stays free while a request waits"


def check_least_service_first(call):
    """On each level of the tree, whoever got a turn had been served no more than any that still waits."""
    costs = Counter()
    for _, customer in call.new_turns():
        for path in paths_above(customer)[1:]:
            costs[path] = max(costs[path], CUSTOMERS[_NAMES[customer]][1])
    for path, cost in costs.items():
        served = call.after.nodes[path]["tag"] - cost / _WEIGHTS[path]
        for other, node in call.after.nodes.items():
            if other and other[:-NAME_CHARS] == path[:-NAME_CHARS] and any(node["waiting"]):
                assert served <= node["tag"] + ROUNDING, "fairness: a turn passes one that has used less"


def check_service_is_counted(call):
    """A tag grows by cost / weight while its node waits. One that begins to wait has saved up only a little."""
    costs = Counter()
    for sign, stored in ((-1, call.before), (1, call.after)):
        for _, one in stored.entries:
            costs.update(dict.fromkeys(paths_above(one["path"]), sign * one["pending"]))
    for one in call.message.reports[0].entries:
        costs.update(dict.fromkeys(paths_above(one.path), one.charged))

    elsewhere = [
        one for name, one in call.before.entries if name != call.message.process and name in call.after.workers
    ]
    for path in {path for one in elsewhere if any(one["waiting"]) for path in paths_above(one["path"])[1:]}:
        grown = call.after.nodes[path]["tag"] - call.before.nodes[path]["tag"]
        assert abs(costs[path] / _WEIGHTS[path] - grown) < ROUNDING, "fairness: service is miscounted"

    most_cost = max(cost for _, cost in CUSTOMERS.values())
    for path, node in call.after.nodes.items():
        before = call.before.nodes.get(path)
        parent = call.before.nodes.get(path[:-NAME_CHARS])
        if path and before and any(node["waiting"]) and not any(before["waiting"]):
            clock = min(parent["clock"], call.after.nodes[path[:-NAME_CHARS]]["clock"])
            credit = CREDIT_REQUESTS * most_cost / _WEIGHTS[path]
            assert node["tag"] >= clock - credit - ROUNDING, "fairness: unused service is saved up"
