"""During a deploy, a limit that an operator changes in a process of one version holds in those of the other."""

import json
import random
from contextlib import closing
from subprocess import PIPE

import pytest

from ezthrottle_provider import Provider

# It makes the changes on each line, syncs, and prints its limits.
OBEYS = """
import json, sys
from ezthrottle_provider import Provider

provider = Provider(**json.loads(sys.argv[1]))
for line in sys.stdin:
    for customer, limits in json.loads(line):
        provider.limit(customer, **limits)
    provider.runtime.redis.sync_changes()
    print(json.dumps({name: [one.weight, one.rps] for name, one in provider.config.customers.items()}))
"""


@pytest.mark.slow
def test_old_and_new_workers_agree_after_random_changes(released, store_server, programs):
    def on_old(changes):
        print(json.dumps(changes), file=old.stdin, flush=True)
        return json.loads(old.stdout.readline())

    def on_new(provider, changes):
        for customer, limits in changes:
            provider.limit(customer, **limits)
        provider.runtime.redis.sync_changes()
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
