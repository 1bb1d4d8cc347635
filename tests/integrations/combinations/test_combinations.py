"""A quota holds in each combination of framework, identity, place, strategy, shared queue and Redis, or is reported."""

import time
from collections import Counter
from dataclasses import replace
from random import Random

import pytest
from prometheus_client import CollectorRegistry

from ezthrottle_provider.metrics import PrometheusHook
from ezthrottle_provider.testing import FakeClock
from testsupport.marks import extended_except

from .apps import App
from .model import CUSTOMERS, FAILURE, FRAMEWORKS, LIMITED, Model, Request, draw_request, draw_setup

REQUESTS = 16


def store_options(setup, store_server):
    if not setup.redis:
        return {"clock": FakeClock(100.0)}
    namespace = store_server.fresh_namespace()
    return {
        "redis_url": store_server.url + "?socket_timeout=1",
        "secret": "s" * 32,
        "namespace": namespace,
        "clock": time.monotonic,
    }


def counted_outcomes(registry):
    outcomes = Counter()
    for family in registry.collect():
        for sample in family.samples:
            if sample.name == "ezthrottle_inbound_requests_total":
                outcomes[sample.labels["outcome"]] += sample.value
    return outcomes


@pytest.mark.parametrize("seed", extended_except(range(120), *range(12)))
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_runs_statuses_headers_metrics_log_and_usage_agree_with_the_model(framework, seed, store_server, caplog):
    random = Random(f"{framework} {seed}")
    setup = draw_setup(framework, random)
    model = Model(setup)
    registry = CollectorRegistry()

    with App(setup).serve(**store_options(setup, store_server)) as app:
        app.provider.hooks.add(PrometheusHook(registry=registry))

        for number in range(REQUESTS):
            request = draw_request(random)
            assert model.send(request) == app.send(request), f"request {number}, {request}, {setup}"

        assert model.outcomes == counted_outcomes(registry), setup
        if model.outcomes["refused"]:
            owner = "route" if setup.is_on_a_route else setup.place.split()[0]
            assert f"{setup.quota['quota']!r} of the {owner}" in caplog.text, setup
        if setup.has_names and not setup.is_on_a_route:
            for name in CUSTOMERS:
                assert [model.used[name]] == [quota.used for quota in app.provider.usage(app.customer(name))], setup


@pytest.mark.parametrize("seed", extended_except(range(40), *range(4)))
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_request_that_outlasts_its_period_neither_blocks_nor_enlarges_the_next(framework, seed):
    setup = draw_setup(framework, Random(f"{framework} {seed}"))
    setup = replace(setup, amount=3, unit="requests", redis=False)
    clock = FakeClock(100.0)
    request = Request("anna", LIMITED, FAILURE)

    with App(setup).serve(clock=clock) as app:
        app.send(request)
        app.send(request)
        # A sliding window still counts a part of the hour before.
        app.during_work = lambda: clock.advance(2 * 3600.0)
        assert FAILURE == app.send(request).status, setup

        app.during_work = lambda: None
        served = [app.send(request).status for _ in range(5)].count(FAILURE)
        # If only its response can tell whether a request counts, or for whom, it may count in the new period.
        is_counted_late = setup.failures_only or setup.identity == "address"
        assert served == 3 or (served == 2 and is_counted_late), setup


@pytest.mark.parametrize("seed", extended_except(range(30), *range(4)))
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_pause_stops_only_its_customer_and_uses_no_quota(framework, seed, store_server):
    random = Random(f"pause {framework} {seed}")
    setup = draw_setup(framework, random)
    while not setup.has_names:
        setup = draw_setup(framework, random)
    model = Model(setup)

    with App(setup).serve(**store_options(setup, store_server)) as app:
        for number in range(REQUESTS):
            paused = random.choice(CUSTOMERS)
            request = draw_request(random)
            app.provider.pause(paused)
            outcome = app.send(request)
            app.provider.resume(paused)

            context = f"request {number}, {request}, {paused} is paused, {setup}"
            if request.customer == paused:
                assert (False, 429) == (outcome.has_run, outcome.status), context
            else:
                assert model.send(request) == outcome, context


@pytest.mark.parametrize("seed", extended_except(range(40), *range(4)))
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_another_process_reads_and_refunds_usage_and_a_restart_keeps_it(framework, seed, store_server, tmp_path):
    random = Random(f"restart {framework} {seed}")
    setup = draw_setup(framework, random)
    while not setup.has_names or setup.is_on_a_route:
        setup = draw_setup(framework, random)
    model = Model(setup)
    options = store_options(setup, store_server)
    if not setup.redis or seed % 2:
        options["usage_db"] = str(tmp_path / "usage.db")

    for run in range(2):
        with App(setup).serve(**options) as app:
            for number in range(REQUESTS):
                request = draw_request(random)
                assert model.send(request) == app.send(request), f"run {run}, request {number}, {request}, {setup}"

        with App(setup).script(**options) as script:
            for name, used in model.used.items():
                assert [(used, setup.amount)] == [(quota.used, quota.amount) for quota in script.usage(name)], setup
                script.credit(name, 1)
                model.used[name] -= 1


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_control_a_quota_without_effect_disagrees_with_the_model(framework):
    setup = replace(draw_setup(framework, Random(0)), place="another route", failures_only=False)
    model = Model(setup)
    requests = [Request("anna", LIMITED, 200)] * (setup.amount + 1)

    with App(setup).serve(clock=FakeClock(100.0)) as app:
        assert [model.send(one).has_run for one in requests] != [app.send(one).has_run for one in requests]
