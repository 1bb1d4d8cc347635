"""During a deploy, a limit that an operator changes in a process of one version holds in those of the other."""

from __future__ import annotations

import json
import random
from contextlib import closing
from subprocess import PIPE

import pytest

from ezthrottle_provider import Provider
from testsupport.helpers import until
from testsupport.releases import FIRST, LATEST, RELEASES

from .programs import TODAY, Program

# Both change a limit in turn, each after it has heard of the other's.
TAKES_TURNS = """
import sys, time
from ezthrottle_provider import Provider

url, namespace, me, other = sys.argv[1:]
provider = Provider(redis_url=url, namespace=namespace, secret="s" * 32)
provider.start_blocking()

def until(holds):
    while not holds():
        provider.gate.tick()
        time.sleep(0.02)

def hear(rps):
    until(lambda: getattr(provider.config.customers.get(other), "rps", None) == rps)

provider.pause(me)
until(lambda: len(provider.paused) == 2)
for rps in (1, 2):
    if me == "new":
        hear(rps)
    provider.limit(me, rps=rps)
    if me == "old":
        hear(rps)
print("heard all")
until(lambda: False)
"""


@pytest.mark.extended
@pytest.mark.parametrize("released", [one for one in RELEASES if one != FIRST], indirect=True)  # it shares none
def test_limit_changes_reach_workers_of_the_other_version(released, store_server, tmp_path):
    def start(source, me, other):
        return closing(
            Program(source, tmp_path, tmp_path / me, "-c", TAKES_TURNS, store_server.url, namespace, me, other)
        )

    namespace = store_server.fresh_namespace()
    with start(released, "old", "new") as old, start(TODAY, "new", "old") as new:
        until(lambda: old.finds("heard all") and new.finds("heard all"))


# It makes the changes on each line, syncs, and prints its limits.
OBEYS = """
import json, sys
from ezthrottle_provider import Provider

provider = Provider(**json.loads(sys.argv[1]))
for line in sys.stdin:
    for customer, limits in json.loads(line):
        provider.limit(customer, **limits)
    provider.controls.send_changes()
    print(json.dumps({name: [one.weight, one.rps] for name, one in provider.config.customers.items()}))
"""


@pytest.mark.slow
@pytest.mark.parametrize("released", ["bd17b68", LATEST], indirect=True)
def test_old_and_new_workers_agree_after_random_changes(released, store_server, programs):
    def on_old(changes):
        print(json.dumps(changes), file=old.stdin, flush=True)
        return json.loads(old.stdout.readline())

    def on_new(provider, changes):
        for customer, limits in changes:
            provider.limit(customer, **limits)
        provider.controls.send_changes()
        return {name: [one.weight, one.rps] for name, one in provider.config.customers.items()}

    # Every version ignores a timeout above 1 s and then starts with 50 ms, which a busy machine exceeds.
    url = store_server.url + "?socket_timeout=1&socket_connect_timeout=1"
    options = {"redis_url": url, "namespace": store_server.fresh_namespace(), "secret": "s" * 32}
    old = programs.start(released, "-c", OBEYS, json.dumps(options), stdin=PIPE, stdout=PIPE, text=True).process
    rng = random.Random(0)
    model = {}
    with old, closing(Provider(**options)) as first, closing(Provider(**options)) as second:
        assert {} == on_old([]) == on_new(first, []) == on_new(second, [])
        for _ in range(200):
            customer = rng.choice("ab")
            actor = rng.choice([old, first, second])
            keys = rng.sample(["weight", "rps"], rng.randint(0, 1 if actor is old else 2))
            values = {key: rng.randint(1, 9) for key in keys}
            changes = [(customer, {key: values[key]}) for key in keys] or [(customer, {})]
            model[customer] = model.get(customer, {}) | values if values else {}

            if actor is old:
                on_old(changes)
            elif rng.random() < 0.1:
                actor.reload()
                on_new(actor, [])
                model.clear()
            else:
                on_new(actor, changes)

            expected = {name: [one.get("weight"), one.get("rps")] for name, one in model.items() if one}
            assert [expected] * 3 == [on_old([]), on_new(first, []), on_new(second, [])]
