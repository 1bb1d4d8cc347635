"""Random workflows of POSTs against APIs that time out, reject, and fail before or after acting.

The API's own log is the oracle. No request acts twice unless its job has asked for that, and no result says "not done"
of something that was done.
"""

import asyncio
import os
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass, field
from random import Random

import pytest
from aiohttp import web

from ezthrottle_provider.outbound.rules.settings import DestinationSettings
from testsupport.helpers import until
from testsupport.outbound.fake_api import api, closed_port
from testsupport.outbound.fixtures import stores

pytestmark = [pytest.mark.slow, stores("sqlite", "redis", extended=("cluster",))]

SEEDS = range(*map(int, os.environ.get("WORKFLOW_SEEDS", "0-2").split("-")))
WORKFLOWS = 60
TIMEOUT_MS = 700
BEHAVIOURS = ["succeed", "succeed slowly", "decline", "reject", "reject for long", "fail", "fail after acting", "hang"]
ACTING = {"succeed", "succeed slowly", "fail after acting", "hang"}


@dataclass
class Operation:
    """What a job and its stand-ins are to do once."""

    name: str
    script: list[str]  # how the APIs treat its requests, one after the other
    may_act_twice: bool = False
    acts: int = 0
    next: dict[str, Operation] = field(default_factory=dict)


class World:
    def __init__(self, stack, seed):
        self.random = Random(seed)
        self.operations = {}
        self.first, self.region, self.backup = (stack.enter_context(api()) for _ in range(3))
        self.down = stack.enter_context(closed_port())
        for server in (self.first, self.region, self.backup):
            server.always = self.respond
        routes = [{"name": "iad", "prefer": 200}, {"name": "fra", "url": self.region.url}]
        self.destinations = {self.first.url.removeprefix("http://"): {"routes": routes}}

    async def respond(self, request):
        if request.method == "HEAD":
            return web.Response()
        operation = self.operations[request.path.strip("/")]
        behaviour = operation.script.pop(0) if operation.script else "succeed"
        operation.acts += behaviour in ACTING
        await asyncio.sleep({"succeed slowly": 0.2, "hang": 2 * TIMEOUT_MS / 1000}.get(behaviour, 0))
        if behaviour.startswith("reject"):
            return web.Response(status=429, headers={"Retry-After": "600" if "long" in behaviour else "0.1"})
        return web.Response(status={"decline": 402, "fail": 503, "fail after acting": 503}.get(behaviour, 200))

    def draw(self, depth=0):
        """Return an operation, and the workflow that does it."""
        random = self.random
        name = str(len(self.operations))
        operation = self.operations[name] = Operation(name, random.choices(BEHAVIOURS, k=random.randint(1, 4)))
        job = self.request(operation, random.choice([self.first.url] * 4 + [self.down]))
        # Each workflow must end, although an API has asked for a long wait.
        if depth or random.random() < 0.5:
            job["on_failure_timeout_ms"] = random.choice([100, 400, 2500])
        else:
            job["execute_before"] = time.time() + random.choice([1.0, 3.0])
            job["on_failure"] = {"url": f"{self.backup.url}/{name}", "method": "HEAD"}

        if random.random() < 0.15 and job["url"].startswith(self.first.url):
            job |= {"regions": ["iad", "fra"], "execution_mode": "race"}
            operation.may_act_twice = True
        if depth < 1 and random.random() < 0.3:
            operation.next["on_success"], job["on_success"] = self.draw(depth + 1)
        return operation, job

    def request(self, operation, url, depth=0):
        random = self.random
        # With a key of its own, a long wait holds up no other operation.
        job = {"url": f"{url}/{operation.name}", "method": "POST", "timeout_ms": TIMEOUT_MS}
        job["headers"] = {"Authorization": f"Bearer key-{operation.name}"}
        if random.random() < 0.3:
            job["idempotent_key"] = f"{operation.name} {depth}"
        if random.random() < 0.25:
            name, codes = random.choice(
                [("retry_codes", [429, 503]), ("reroute_codes", [429]), ("reroute_codes", [503])]
            )
            job["retry_policy"] = {name: codes}
            operation.may_act_twice |= 503 in codes

        if depth < 2 and random.random() < 0.6:
            trigger = random.choice(
                [{}, {}, {"codes": [429]}, {"codes": [503]}, {"type": "on_timeout", "timeout_ms": 100}]
            )
            operation.may_act_twice |= "timeout_ms" in trigger or trigger.get("codes") == [503]
            job["fallback_job"] = self.request(operation, self.backup.url, depth + 1) | {"trigger": trigger}
            job["fallback_job"]["on_failure_timeout_ms"] = 2500
        return job


def violations(clients, seed):
    with ExitStack() as stack:
        world = World(stack, seed)
        client = clients(destinations=world.destinations)
        drawn = [world.draw() for _ in range(WORKFLOWS)]
        receipts = client.submit_many(job for _, job in drawn)
        results = [client.wait(receipt["job_id"], timeout=60) for receipt in receipts]
        until(lambda: not client.waiting)
        client.close()

    found = [f"{one} has acted twice" for one in world.operations.values() if one.acts > 1 and not one.may_act_twice]
    for (operation, job), result in zip(drawn, results, strict=True):
        is_open = result.reason == "outcome_unknown"
        if (result.ok and not operation.acts) or (operation.acts and not (result.ok or is_open)):
            found.append(f"{operation} has ended with {result}: {job}")
        if not result.ok and any(one.acts for one in operation.next.values()):
            found.append(f"{operation} has failed, and its on_success has run")
    kinds = Counter(result.reason or result.status_code for result in results)
    assert kinds.keys() >= {200, "outcome_unknown"}, kinds
    return found


@pytest.mark.parametrize("seed", SEEDS)
def test_nothing_acts_twice_unasked_and_no_result_hides_what_was_done(clients, seed):
    assert [] == violations(clients, seed)


def test_control_an_engine_that_takes_some_posts_for_harmless_is_caught(clients, monkeypatch):
    monkeypatch.setattr(DestinationSettings, "has_effect", lambda self, job: job.url.endswith(tuple("01234")))
    assert any("has acted twice" in text for text in violations(clients, 0))
