"""Single calls of ``line.lua`` on a real server, at a time that the test sets, and what they have stored."""

from collections import Counter
from dataclasses import dataclass
from hashlib import blake2b

import msgspec
from redis.client import NEVER_DECODE

from ezthrottle_provider.sharing.exchange.line_messages import Entry, LineReply, LineRequest, Report
from ezthrottle_provider.sharing.scripts import LINE
from testsupport.sharing.script_replay import NAMES, START_US, Replay

LIMIT = "t/default"
TTL_MS = 1_500
NAME_CHARS = 12
ROWS, RECORDS, ORDER = (NAMES.key(kind + LIMIT) for kind in ("lease:", "line:records:", "line:order:"))
HISTORY = NAMES.key("line:history")


def path_of(name):
    """Return the path of a customer, or of a ``group/customer``."""
    return "".join(blake2b(one.encode(), digest_size=NAME_CHARS // 2).hexdigest() for one in name.split("/"))


def paths_above(path):
    """Return the paths from the root down to a node."""
    return [path[:end] for end in range(0, len(path) + 1, NAME_CHARS)]


def entry(name, quick=0, long=0, *, weights=None, cost=1.0, running=0, **more):
    weights = weights or (1.0,) * len(name.split("/"))
    return Entry(path_of(name), weights, [quick, long], cost=cost, running=running, pending=running * cost, **more)


def turns_of(grant, name=None):
    """Return the number of turns in a grant, or of those for one customer."""
    return sum(sum(turns) for path, turns in grant.turns.items() if name is None or path == path_of(name))


@dataclass(frozen=True)
class Stored:
    """The keys of the limit (see ``line_order.lua`` and ``line_rows.lua``)."""

    nodes: dict[str, dict]
    workers: dict[str, dict]
    held_by_key: dict[str, int]
    order: list[str]
    rows: dict[str, str]
    frozen_until_ms: int

    @classmethod
    def read(cls, client):
        with client.pipeline(transaction=False) as pipe:
            pipe.execute_command("HGETALL", RECORDS, **{NEVER_DECODE: True})
            records, order, rows, frozen = (
                pipe.zrange(ORDER, 0, -1).hgetall(ROWS).hget(HISTORY, "frozen_until").execute()
            )

        by_kind = {"n": {}, "w": {}, "k": {}}
        for field, packed in records.items():
            by_kind[chr(field[0])][field[1:].decode()] = msgspec.msgpack.decode(packed)
        for worker in by_kind["w"].values():
            worker["entries"] = worker["entries"] or {}  # Lua packs an empty table as a list
        held_by_key = {key: record["held"] for key, record in by_kind["k"].items()}
        return cls(by_kind["n"], by_kind["w"], held_by_key, order, rows, int(frozen or 0))

    @property
    def entries(self):
        """All entries, each with the name of its process."""
        return [(name, one) for name, worker in self.workers.items() for one in worker["entries"].values()]

    @property
    def slots(self):
        return sum(worker["held"] for worker in self.workers.values())

    @property
    def size(self):
        return len(self.nodes) + len(self.workers) + len(self.held_by_key) + len(self.order) + len(self.rows)


class Calls:
    """Sends the reports of named processes on one limit. ``woken`` has the processes that the last call woke."""

    def __init__(self, client, amount, *, has_reserve=False, script=LINE):
        self.client = client
        self.amount = amount
        self.has_reserve = has_reserve
        self.now_ms = START_US // 1000
        self.woken = []
        self._script = script
        self._replay = Replay(client, script)
        self._sequences = Counter()

    def message(self, process, *entries, amount=None, kept=None, wish=0, history=(0, 0), **more):
        self._sequences[process] += 1
        kept = sum(one.running for one in entries) if kept is None else kept
        report = Report(LIMIT, amount or self.amount, kept, wish, list(entries), self.has_reserve, **more)
        return LineRequest(process, self._sequences[process], TTL_MS, (report,), *history)

    def deliver(self, message):
        reply, wakeups = self._replay.run(self.now_ms * 1000, self._script, message)
        self.woken = sorted(process for process, _ in wakeups)
        return LineReply.parse(reply, message)

    def send(self, process, *entries, **more):
        """Return the grant for a report."""
        return self.deliver(self.message(process, *entries, **more)).grants[0]

    def stored(self):
        return Stored.read(self.client)
