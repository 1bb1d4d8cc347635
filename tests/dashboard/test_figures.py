"""The figures of a customer are those that its clients measure, in one process and summed over several."""

import re
from itertools import cycle

import pytest

from ezthrottle_provider import Provider
from ezthrottle_provider.dashboard.runtime_source import source_of
from ezthrottle_provider.monitor.history import recent_rates
from ezthrottle_provider.monitor.periods import merge_periods
from ezthrottle_provider.monitor.samples import CustomerState
from ezthrottle_provider.monitor.shares import merge_customers, without_partial_rates
from ezthrottle_provider.scheduling import Caller, Limits
from ezthrottle_provider.sharing.exchange.state import ProcessState
from ezthrottle_provider.sharing.fleet_status import story_of
from ezthrottle_provider.sharing.process_status import encode_status, parse_statuses
from ezthrottle_provider.testing import FakeClock
from tests.dashboard.visits import visit_with_token
from testsupport.dashboard.simulation import MonitorSimulation

pytestmark = pytest.mark.slow


class Servers:
    """Providers on one clock. They get one request at a time, in turn, and sample only after one of their own."""

    def __init__(self, count=1, **options):
        self.clock = FakeClock(1000.0)
        self.providers = [Provider(clock=self.clock, **options) for _ in range(count)]
        self._next = cycle(self.providers)
        self._callers = {}

    def serve(self, account, seconds, *, pause_s=0.0, path="/a", status=200, cost=None, named=""):
        provider = next(self._next)
        new = Caller(account, account, account.startswith("id:"), Limits(), tier="default")
        caller = self._callers.setdefault((provider, account), new)
        ticket = provider.runtime.gate.acquire(self.clock(), caller, provider.runtime.current.policies["GET", path, ""])
        self.clock.advance(seconds)

        ticket.headers_s = seconds
        provider.runtime.monitor.counts.record_error_response(ticket, status)
        if named:
            provider.runtime.queueing.note_customer(ticket, named)
        provider.runtime.gate.release(ticket, cost)
        self.clock.advance(pause_s)
        return ticket

    def rows(self):
        """Return the customers on the dashboard of the first server."""
        self.clock.advance(1.0)
        return {row.customer: row for row in source_of(self.providers[0].runtime).view().customers}

    def summed_rows(self):
        """Return the customers of ``ezthrottle status``."""
        statuses = {f"web{number}": self._status(f"web{number}", one) for number, one in enumerate(self.providers)}
        return {row.customer: row for row in story_of(parse_statuses(statuses)).customers}

    def _status(self, name, provider):
        samples = provider.runtime.monitor.samples()
        scheduler = provider.runtime.gate.scheduler
        return encode_status(
            ProcessState(scheduler, name),
            scheduler,
            at=0.0,
            now=self.clock(),
            sampled=recent_rates(samples),
            pool_samples=samples[-1].pools.values(),
        )


@pytest.mark.parametrize(
    ("options", "cost"),
    [
        ({}, None),
        ({"routes": [{"path": "/a", "cost": 5}]}, None),
        ({"cost": "requests"}, None),
        ({"cost": "tokens"}, 900.0),
        ({"cost": "tokens"}, 0.0),
    ],
)
def test_latency_is_measured_whatever_a_request_costs(options, cost):
    servers = Servers(**options)
    for _ in range(20):
        servers.serve("id:anna", 0.4, pause_s=2.6, cost=cost)

    assert pytest.approx(0.4) == servers.rows()["id:anna"].inside_s
    page = visit_with_token(servers.providers[0].page(), "/customer", query={"name": "id:anna"}).body.decode()
    assert {"400 ms"} == set(re.findall(r'"latency" class="number">([^<]*)', page))


def test_a_rare_customer_on_twelve_servers_has_its_true_figures():
    servers = Servers(12)
    for number in range(48):
        servers.serve("id:anna", 0.4, pause_s=1.6, status=500 if number % 5 == 0 else 200)

    row = servers.summed_rows()["id:anna"]
    assert pytest.approx((0.5, 0.4, 0.2, 0.2)) == (row.per_s, row.inside_s, row.errors, row.cost_per_s)
    assert (48, 10) == (row.requests, row.failed)


def test_servers_count_by_their_requests():
    servers = Servers(2)
    for _ in range(20):
        servers.serve("id:anna", 0.1)
        servers.serve("id:anna", 0.5)
        servers.serve("id:anna", 0.1)
        servers.serve("id:ben", 0.3)

    rows = servers.summed_rows()
    assert pytest.approx(0.7 / 3, rel=0.05) == rows["id:anna"].inside_s
    assert pytest.approx(0.7, abs=0.03) == rows["id:anna"].use


def test_a_server_that_has_stopped_sampling_reports_no_old_rates():
    servers = Servers()
    servers.serve("id:anna", 0.4)
    assert {"id:anna"} == servers.summed_rows().keys()
    servers.clock.advance(30.0)
    assert not servers.summed_rows()


def test_every_request_of_the_fast_path_is_counted_and_timed():
    servers = Servers()
    for number in range(12_000):
        servers.serve("id:anna", 0.005 if number % 100 == 0 else 0.001)

    row = servers.rows()["id:anna"]
    assert 12_000 == row.requests
    assert pytest.approx(0.00104, rel=0.002) == row.inside_s


def test_a_first_request_counts_for_the_customer_that_the_app_names():
    servers = Servers()
    servers.serve("ip:10.0.0.1", 0.4, status=500, named="id:anna")
    rows = servers.rows()
    assert (1, 0.4, 1.0) == (rows["id:anna"].requests, rows["id:anna"].inside_s, rows["id:anna"].errors)
    assert 1 == sum(row.requests for row in rows.values())


def test_a_request_that_holds_no_slot_has_no_latency_and_its_error_counts_once():
    servers = Servers(routes=[{"path": "/a", "hold": "none"}])
    for _ in range(4):
        ticket = servers.serve("id:anna", 0.0001, pause_s=0.4)
    for _ in range(2):
        servers.providers[0].runtime.monitor.counts.record_error_response(ticket, 500)

    row = servers.rows()["id:anna"]
    assert (4, None, 0.25) == (row.requests, row.inside_s, row.errors)
    assert not source_of(servers.providers[0].runtime).view().routes


def test_latency_leaves_out_the_wait_and_the_requests_that_still_run():
    simulation = MonitorSimulation(slots=3)
    simulation.service = lambda route, running: 1000.0 if route == "/export" else 0.4
    simulation.client("slow", pause_s=0.0, route="/export")
    simulation.client("anna", pause_s=0.1, connections=10)
    simulation.run(20.0)

    rows = {row.customer: row for row in source_of(simulation.provider.runtime).view().customers}
    assert pytest.approx((5.0, 0.4), rel=0.1) == (rows["id:anna"].per_s, rows["id:anna"].inside_s)
    assert (1, 0.0, None) == (rows["id:slow"].in_flight, rows["id:slow"].per_s, rows["id:slow"].inside_s)


def test_the_last_hour_of_several_processes_adds_up_to_the_requests_of_a_rare_customer():
    servers = Servers(2)
    for _ in range(120):
        servers.serve("id:anna", 0.4, pause_s=19.6)

    details = [source_of(provider.runtime).customer("id:anna") for provider in servers.providers]
    periods = merge_periods([period for one in details for period in one.periods], details[0].now)
    assert 120 == sum(period.requests for period in periods)
    assert pytest.approx([0.4] * len(periods)) == [period.latency_s / period.timed for period in periods]


def test_a_rate_is_unknown_if_a_process_may_have_omitted_much_of_it():
    full = [CustomerState(customer=name, per_s=1.0) for name in ("anna", "ben")]
    other = [CustomerState(customer=name, per_s=per_s) for name, per_s in (("anna", 1.0), ("cleo", 1.0), ("flood", 90))]
    rows = without_partial_rates(merge_customers([*full, *other], {}), [full])
    assert {"anna": 2.0, "ben": 1.0, "cleo": None, "flood": 90} == {row.customer: row.per_s for row in rows}


def test_of_many_customers_no_false_rate_is_shown():
    servers = Servers(3)
    for number in range(4_000):
        servers.serve(f"id:{number % 100}", 0.005)
        servers.serve("id:anna", 0.005)

    rates = {name: row.per_s for name, row in servers.summed_rows().items() if row.per_s is not None}
    assert pytest.approx(100.0, rel=0.02) == rates.pop("id:anna")
    assert pytest.approx(dict.fromkeys(rates, 1.0), rel=0.25) == rates


def test_the_snapshot_keeps_the_cost_of_a_rare_customer():
    servers = Servers()
    provider = servers.providers[0]
    for _ in range(5):
        servers.clock.advance(5.0)
        provider.runtime.gate.ticks.tick()
        servers.serve("id:anna", 0.4)
    assert pytest.approx(2.0) == provider.snapshot().pools[0].customers[0].served_cost


def test_a_worker_of_a_dispatcher_leaves_its_errors_to_that():
    servers = Servers()
    provider = servers.providers[0]
    provider.runtime.gate.scheduler.pools["default"].peers.is_dispatched = True
    for _ in range(100):
        servers.serve("id:anna", 0.1, status=500)
    assert "errors" not in [finding.kind for finding in provider.runtime.monitor.findings]


def test_tallies_are_bounded():
    servers = Servers()
    for number in range(2_500):
        servers.serve(f"id:{number}", 0.001)
    assert 2_000 == len(servers.providers[0].runtime.gate.scheduler.pools["default"].tallies)
