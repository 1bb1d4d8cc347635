"""A provider that nobody refers to ends with its threads and descriptors, so that each test may build its own app."""

import gc
import json
import subprocess
import sys
from contextlib import closing
from contextvars import Context
from weakref import ref

import pytest
from werkzeug.test import Client

from ezthrottle_provider import Provider, WSGIFairQueue
from testsupport.helpers import ROOT, until

pytestmark = pytest.mark.slow

SECRET = "a secret that is long enough to pass"
QUOTAS = {"tiers": {"default": {"quota": "1000/day"}}}
# Its hits are taken back by a thread.
WINDOW = {"routes": [{"path": "/x", "quota": "1000/hour", "strategy": "moving-window", "quota_statuses": [401]}]}

# Nothing but the library starts the garbage collector here, as in a large suite that it seldom visits.
SUITE = """
import gc, json, sys, psutil
from contextlib import nullcontext
from werkzeug.test import Client
from ezthrottle_provider import Customer, WSGIFairQueue
from ezthrottle_provider.inbound.runtime import LIVE_RUNTIMES
from ezthrottle_provider.testing import isolated_providers

def app(environ, start_response):
    start_response("200 OK", [])
    return [b"row"]

gc.set_threshold(10**9)
most_files = most_providers = 0
for _ in range(int(sys.argv[3])):
    with isolated_providers() if sys.argv[2] == "isolated" else nullcontext():
        queue = WSGIFairQueue(app, resolve=Customer, **json.loads(sys.argv[1]))
        Client(queue).get("/x", headers={"x-api-key": "anna"}, buffered=True)
    most_files = max(most_files, psutil.Process().num_fds())
    most_providers = max(most_providers, len(LIVE_RUNTIMES))
del queue
print(json.dumps([most_files, most_providers]))
gc.collect()
"""


@pytest.fixture
def options(request, tmp_path):
    found = {"state_dir": str(tmp_path)}
    if request.param == "usage_db":
        found |= {"usage_db": str(tmp_path / "usage.db"), "secret": SECRET, **QUOTAS}
    if request.param == "Redis":
        found |= {"redis_url": request.getfixturevalue("own_server").url, "secret": SECRET, **QUOTAS, **WINDOW}
    return found


def stores(*names):
    return pytest.mark.parametrize("options", names, indirect=True)


def run(*arguments):
    result = subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    assert 0 == result.returncode, result.stderr
    assert "Traceback" not in result.stderr, result.stderr
    return result.stdout


@stores("memory", "usage_db", "Redis")
@pytest.mark.parametrize("block", ["plain", "isolated"])
def test_nothing_is_left_of_the_apps_of_any_framework(options, block):
    run("-m", "tests.testing.dropped_apps", json.dumps(options), block)


@stores("memory", "Redis")
def test_descriptors_do_not_pile_up_while_the_garbage_collector_rests(options):
    most_files, _ = json.loads(run("-c", SUITE, json.dumps(options), "plain", "150"))
    assert most_files < 256


@stores("memory")
def test_a_block_does_not_reset_the_providers_of_all_earlier_tests(options):
    _, most_providers = json.loads(run("-c", SUITE, json.dumps(options), "isolated", "100"))
    assert most_providers < 50


@stores("usage_db", "Redis")
def test_a_provider_that_is_collected_just_before_the_exit_saves_its_counts(options):
    run("-c", SUITE, json.dumps(options), "plain", "3")
    with closing(Provider(**options)) as provider:
        assert [3] == [quota.used for quota in provider.usage("anna")]


def test_responses_that_only_the_garbage_collector_closes_keep_no_earlier_app_alive():
    def app(environ, start_response):
        start_response("200 OK", [])
        return [b"row"]

    def one_test():
        queue = WSGIFairQueue(app)
        response = Client(queue).get("/x")
        response.cycle = response
        return ref(queue.provider)

    def are_collected():
        gc.collect()
        return not any(provider() for provider in providers)

    context = Context()
    providers = [context.run(one_test) for _ in range(5)]
    gc.collect()
    context.run(Client(WSGIFairQueue(app)).get, "/x", buffered=True)
    until(are_collected)
