"""Rules that are written twice, in Python and in Lua for Redis, make the same decisions on seeded random scripts.

``ratelimit/test_budgets.py`` does this for the budgets of a key.
"""

import json
import random
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from uuid import uuid4

import pytest

from ezthrottle_provider.config.outbound import load_outbound
from ezthrottle_provider.outbound.jobs.backends.open_store import open_store
from ezthrottle_provider.outbound.jobs.engine.queue_registry import QueueRegistry
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.stores.redis.encoding import ASSIGNMENT_MESSAGES, AssignedJob
from ezthrottle_provider.outbound.jobs.stores.redis.scripts import BATCH
from ezthrottle_provider.outbound.limiter.redis_link import redis_connector
from ezthrottle_provider.outbound.limiter.round_trip import NAMES
from ezthrottle_provider.outbound.limiter.scripts import TOTAL
from ezthrottle_provider.outbound.rules.ratelimit.budgets import BudgetAmount
from ezthrottle_provider.outbound.rules.ratelimit.totals import COSTS_SAMPLED, Answer, Ask, Ledger, Total
from ezthrottle_provider.outbound.rules.retry.budget import RetryBudget
from ezthrottle_provider.outbound.rules.settings import Settings
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.scripts import Script
from testsupport.helpers import until
from testsupport.marks import slow_except
from testsupport.redis_servers import RedisServer

pytestmark = pytest.mark.usefixtures("patient_redis")


@pytest.fixture
def redis(store_server: RedisServer) -> Iterator[RedisClient]:
    with closing(redis_connector(store_server.url)()) as client:
        yield client


def edited(script: Script, old: str, new: str) -> Script:
    assert old in script.source
    return replace(script, source=script.source.replace(old, new))


# --- ``Ledger`` and total.lua

VIRTUAL_TOTAL = edited(TOTAL, "call('TIME')", "{ARGV[2], 0}")
TOTALS = {
    "slow rate": Total("", 0.7, ()),
    "fast rate": Total("", 0.0007, ()),
    "budget": Total("", 0.0, (BudgetAmount("points", 20, 7),)),
    "all": Total("", 0.03, (BudgetAmount("points", 30, 7), BudgetAmount("requests", 40, 53))),
}


class LuaLedger:
    """``Ledger`` on total.lua, at the time of the last ``ask``."""

    def __init__(self, redis: RedisClient, script: Script, total: Total) -> None:
        name = uuid4().hex
        self._keys = [NAMES.key(f"{name}:{number}") for number in range(6)]
        self._redis = redis
        self._script = script
        self._total = total
        self._now = 0.0

    def ask(self, now: float, total: Total, ask: Ask) -> Answer:
        self._now = now
        return Answer(*map(float, self._run("ask", total, ask)[1:5]))

    def charge(self, total: Total, stamp: float, cost: dict[str, float]) -> None:
        self._run("charge", total, Ask("", 0.0, cost, missed=stamp))

    def leave(self, key: str) -> None:
        self._run("leave", self._total, Ask(key, 0.0, {}))

    def _run(self, operation: str, total: Total, ask: Ask) -> list[bytes]:
        message = json.dumps([operation, "process", total.interval_s, total.budgets, ask])
        [reply] = self._redis.call([(self._script, self._keys, [message, repr(self._now)])])
        return reply


def answers_of(ledger: Ledger | LuaLedger, total: Total, seed: int) -> list[Answer]:
    """Run a script in which keys ask, miss their turns, correct their costs and leave, and the limits change."""
    rng = random.Random(seed)
    keys = [str(number) for number in range([3, 8, 2 * COSTS_SAMPLED][seed % 3])]
    # A key's cost is that of its first waiting request, and stays the same until that has its turn or leaves.
    costs: dict[str, dict[str, float]] = {}
    turns: list[tuple[Ask, float]] = []
    answers = []
    now = 1000.0
    for _ in range(300):
        key = rng.choice(keys)
        action = rng.choices(["ask", "miss", "correct", "leave", "change"], [40, 3, 3, 3, 1])[0]
        if action == "correct" and turns:
            ask, stamp = turns.pop()
            ledger.charge(total, stamp, {"points": rng.randint(-int(ask.cost["points"]), 2)})
        elif action == "leave":
            ledger.leave(key)
            costs.pop(key, None)
        elif action == "change":
            factor = rng.choice([0.5, 2.0])
            total = total._replace(budgets=tuple(one._replace(amount=one.amount * factor) for one in total.budgets))
        else:
            cost = costs.setdefault(key, {"points": rng.randrange(8), "requests": 1})
            ask = Ask(key, rng.choice([0.0, 0.013, 0.31]), cost, delay_s=rng.choice([0.0, 0.0, 0.0, 0.04, 0.4]))
            if action == "miss" and turns:
                missed, stamp = turns.pop()
                ask = missed._replace(missed=stamp)

            now += rng.expovariate(1 / rng.choices([0.0005, 0.05, 3.0], [10, 10, 1])[0])
            answers.append(ledger.ask(now, total, ask))
            if answers[-1].stamp:
                turns.append((ask, answers[-1].stamp))
                costs.pop(ask.key, None)
    return answers


def differences(redis: RedisClient, script: Script, total: Total, seed: int) -> list[tuple[int, Answer, Answer]]:
    expected = answers_of(Ledger(), total, seed)
    assert {True, False} == {bool(answer.stamp) for answer in expected}
    # The steps depend on the answers, so the two runs may part after a difference.
    pairs = enumerate(zip(expected, answers_of(LuaLedger(redis, script, total), total, seed), strict=False))
    return [(step, python, lua) for step, (python, lua) in pairs if tuple(lua) != pytest.approx(python, abs=1e-6)]


@pytest.mark.parametrize("seed", slow_except(range(6), 0))
@pytest.mark.parametrize("total", TOTALS)
def test_total_gives_the_same_answers_in_memory_and_in_redis(redis: RedisClient, total: str, seed: int) -> None:
    assert [] == differences(redis, VIRTUAL_TOTAL, TOTALS[total], seed)[:1]


@pytest.mark.parametrize("total", ["slow rate", "budget"])
def test_control_a_line_in_the_opposite_order_gives_other_answers(redis: RedisClient, total: str) -> None:
    last_first = edited(VIRTUAL_TOTAL, "STATE, 'number', 1)", "STATE, 'number', -1)")
    assert differences(redis, last_first, TOTALS[total], seed=1)


# --- ``RetryBudget`` and its functions in the store's script

RUN_RETRY_STEPS = """
local destination = {tokens = INITIAL_TOKENS, probe_at = 0, probe_ms = FIRST_PROBE_MS}
local states = {}
for _, step in ipairs(cjson.decode(ARGV[1])) do
  now_ms = step[1]
  if step[2] == 'start' then spend_retry(destination, step[3]) end
  if step[2] == 'refund' then refund_retry(destination, step[3]) end
  if step[2] == 'succeed' then earn_retries(destination) end
  states[#states + 1] = tostring(destination.tokens)
  states[#states + 1] = tostring(destination.tokens >= 1 and now_ms or max(now_ms, destination.probe_at))
end
return states
"""


def retry_script() -> Script:
    constants = re.findall(r"^local \w*(?:TOKENS|PROBE)\w* = .*$", BATCH.source, re.MULTILINE)
    functions = re.findall(r"^local function \w+_retr(?:y|ies)\(destination.*?^end$", BATCH.source, re.M | re.S)
    head = "local max, min, now_ms = math.max, math.min"
    return Script("retries", "\n".join([head, *constants, *functions, RUN_RETRY_STEPS]))


@pytest.mark.parametrize("success_weight", [0, 1, 3, 30])
def test_retry_budget_is_the_same_in_memory_and_in_redis(redis: RedisClient, success_weight: int) -> None:
    rng = random.Random(success_weight)
    budget = RetryBudget()
    steps = []
    expected = []
    now_ms = 1_000_000
    for action in rng.choices(["start", "refund", "succeed"], [30, 2, success_weight], k=500):
        now_ms += rng.randrange(2_000)
        is_retry = rng.random() < 0.6
        if action == "start":
            budget.start(now_ms / 1000, retry=is_retry)
        elif action == "refund":
            budget.refund(retry=is_retry)
        else:
            budget.succeeded()
        steps.append((now_ms, action, is_retry))
        expected += [budget.tokens, budget.next_retry_at(now_ms / 1000) * 1000]

    [states] = redis.call([(retry_script(), [NAMES.key("unused")], [json.dumps(steps)])])
    assert expected == pytest.approx([float(state) for state in states], abs=1e-6)


# --- ``KeyScheduler`` and dispatch.lua. They break ties between users differently, so only the shares are the same.

WEIGHTS = {"ada": 1, "ben": 1, "cy": 2, "di": 5}


def random_jobs(seed: int) -> list[Job]:
    rng = random.Random(seed)
    users = rng.choices(list(WEIGHTS), k=120)
    return [Job(url="https://api.example.com/", user_id=user, tier=user, priority=rng.randrange(10)) for user in users]


def settings_for(store: str, **options: object) -> Settings:
    tiers = {user: {"weight": weight} for user, weight in WEIGHTS.items()}
    limits = {"api.example.com": {"rps": 100_000, "max_concurrent": 200}}
    return Settings(load_outbound(environ={}, store=store, plaintext=True, tiers=tiers, destinations=limits, **options))


def order_in_sqlite(path: Path, jobs: list[Job]) -> list[int]:
    """Return the indexes of the jobs in the order in which they start. Nothing is sent."""
    settings = settings_for(f"sqlite:///{path}")
    store, _ = open_store(settings.config, settings, idle=True)
    with closing(store):
        ids = [accepted.id for accepted in store.submit(jobs)]
        registry = QueueRegistry(settings, store.read)
        for stored in store.queues():
            queue = registry.open(stored)
            queue.mark_has_more()
            queue.scheduler.refresh(queue, 0.0, 0.0)
        [scheduler] = registry.schedulers.values()
        return [ids.index(scheduler.pull(0.0, 0.0)[1].id) for _ in jobs]


def order_in_redis(server: RedisServer, jobs: list[Job]) -> list[int]:
    settings = settings_for(server.url, namespace=server.fresh_namespace())
    store, _ = open_store(settings.config, settings, idle=True)
    assigned: dict[str, None] = {}

    def on_message(shard: object, message: bytes) -> None:
        if message[:1] in ASSIGNMENT_MESSAGES:
            assigned[AssignedJob.decode(message).id.hex()] = None

    with closing(store):
        ids = [accepted.id for accepted in store.submit(jobs)]
        store.start_worker(on_message)
        until(lambda: len(assigned) == len(jobs))
    return [ids.index(job_id) for job_id in assigned]


def largest_lead(jobs: list[Job], order: list[int]) -> float:
    """Return by how many turns, divided by its weight, a user was ever ahead of another who still had jobs."""
    left = Counter(job.user_id for job in jobs)
    served = dict.fromkeys(left, 0.0)
    lead = 0.0
    for index in order:
        user = jobs[index].user_id
        served[user] += 1 / WEIGHTS[user]
        left[user] -= 1
        lead = max([lead, *(abs(served[one] - served[other]) for one, other in combinations(+left, 2))])
    return round(lead, 6)


@pytest.mark.parametrize("seed", range(4))
def test_both_stores_start_a_users_jobs_in_one_order_and_give_users_the_same_shares(
    store_server: RedisServer, tmp_path: Path, seed: int
) -> None:
    jobs = random_jobs(seed)
    orders = [order_in_sqlite(tmp_path / "jobs.db", jobs), order_in_redis(store_server, jobs)]

    in_sqlite, in_redis = (sorted(order, key=lambda index: jobs[index].user_id) for order in orders)
    assert in_sqlite == in_redis
    assert max(largest_lead(jobs, order) for order in orders) <= 1.0
    assert largest_lead(jobs, list(range(len(jobs)))) > 5.0, "control: the order of arrival"
