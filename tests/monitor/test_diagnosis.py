"""The diagnosis: incidents in virtual time are reported within five seconds, and a healthy service has none."""

import re

import pytest

from ezthrottle_provider.monitor.diagnosis import diagnose
from ezthrottle_provider.monitor.samples import CustomerState, PoolSample, Sample
from ezthrottle_provider.outbound.jobs.results import DestinationStatus
from ezthrottle_provider.scheduling import Caller, Limits
from testsupport.dashboard.simulation import MonitorSimulation

pytestmark = pytest.mark.slow

REPORTED_WITHIN_S = 5.0


def healthy_service(**options: object) -> MonitorSimulation:
    """A service with three customers who call now and then."""
    simulation = MonitorSimulation(**options)  # type: ignore[arg-type]
    for name in ("anna", "ben", "cleo"):
        simulation.client(name, pause_s=0.2, route="/orders")
        simulation.client(name, pause_s=0.3, route="/reports")
    simulation.run(30.0)
    return simulation


def test_a_busy_service_that_keeps_up_has_no_incident() -> None:
    simulation = MonitorSimulation(slots=8)
    for name in ("anna", "ben", "cleo", "dora"):
        simulation.client(name, pause_s=0.05, connections=3)
    reported = set()
    for _ in range(60):
        simulation.run(1.0)
        reported |= {finding.level for finding in simulation.findings}
    assert {"calm"} == reported


def test_a_harmless_flood_is_a_notice_that_names_its_customer() -> None:
    simulation = healthy_service()
    simulation.client("scraper-7", pause_s=0.0, connections=80)
    simulation.run(REPORTED_WITHIN_S)
    [finding] = simulation.findings
    assert ("flood", "notice", "id:scraper-7") == (finding.kind, finding.level, finding.customer)
    assert "scraper-7 sends far more than its share, on GET /a; others wait less than 0.5 s for a slot" == finding.text


def test_a_customer_that_waits_for_its_own_limit_is_not_affected_by_a_flood() -> None:
    simulation = healthy_service()
    simulation.client("batch", pause_s=0.0, connections=10, rps=5.0)
    simulation.client("scraper-7", pause_s=0.0, connections=80)
    simulation.run(REPORTED_WITHIN_S)
    finding = simulation.findings[0]
    assert ("flood", "id:scraper-7") == (finding.kind, finding.customer)
    assert finding.text.endswith("; others wait less than 0.5 s for a slot")


def test_slower_routes_are_reported_with_their_factors() -> None:
    simulation = healthy_service()
    simulation.service = lambda route, running: 0.25
    simulation.run(REPORTED_WITHIN_S)
    finding = simulation.findings[0]
    assert ("slow", "alarm") == (finding.kind, finding.level)
    assert re.fullmatch("GET /orders takes [45] times as long as before, GET /reports [45] times", finding.text)


def test_a_slowdown_is_reported_until_latency_recovers() -> None:
    simulation = healthy_service()
    simulation.service = lambda route, running: 0.25
    simulation.run(60.0)
    assert "slow" == simulation.findings[0].kind
    simulation.service = lambda route, running: 0.05
    simulation.run(10.0)
    assert "calm" == simulation.findings[0].kind


def test_a_slowdown_ranks_above_the_full_queue_that_it_causes() -> None:
    simulation = healthy_service(slots=2)
    simulation.service = lambda route, running: 0.5
    simulation.run(REPORTED_WITHIN_S)
    assert "slow" == simulation.findings[0].kind


def test_one_slow_route_is_reported_by_name() -> None:
    simulation = healthy_service()
    simulation.service = lambda route, running: 0.6 if route == "/reports" else 0.05
    simulation.run(REPORTED_WITHIN_S)
    finding = simulation.findings[0]
    assert "slow-route" == finding.kind
    assert finding.text.startswith("GET /reports takes ")


def test_waits_with_all_slots_busy_are_reported_as_too_few_slots() -> None:
    simulation = MonitorSimulation(slots=2)
    for index in range(12):
        simulation.client(f"customer-{index}", pause_s=0.5)
    simulation.run(30.0)
    for index in range(12, 40):
        simulation.client(f"customer-{index}", pause_s=0.1)
    simulation.run(REPORTED_WITHIN_S)
    finding = simulation.findings[0]
    assert "too-few-slots" == finding.kind
    assert finding.text.endswith("s: all 2 slots are busy")


@pytest.mark.parametrize("evidence", ["a request took 80 ms with 4 at once, and 40 ms with 2", ""])
def test_advice_in_automatic_mode_does_not_mention_max_concurrent(evidence: str) -> None:
    pool = PoolSample(slots=2, automatic=True, evidence=evidence, running=2, waiting=9, waits={"id:anna": 0.9})
    [finding] = diagnose(samples_ending_with(*[{"pools": {"default": pool}}] * 5))
    assert ("alarm", "requests of anna wait up to 0.9 s") == (finding.level, finding.text)
    assert evidence in finding.advice
    assert "max_concurrent" not in finding.advice


def test_waits_of_many_customers_are_an_alarm_and_not_a_flood() -> None:
    simulation = healthy_service()
    for index in range(300):
        simulation.client(f"customer-{index}", pause_s=0.05)
    simulation.run(10.0)
    reported = {(finding.kind, finding.level) for finding in simulation.findings}
    assert {("too-few-slots", "alarm")} == reported
    assert re.search(r"^requests of several customers wait up to [\d.]+ s: ", simulation.findings[0].text)


def test_a_long_wait_is_reported_even_without_a_known_cause() -> None:
    pools = [
        PoolSample(slots=8, running=2, waiting=1, completed=served, mean_latency_s=0.05)
        for served in range(600, 680, 10)
    ]
    [finding] = diagnose(samples_ending_with(*({"pools": {"default": pool}, "longest_wait_s": 3.0} for pool in pools)))
    expected = "requests wait up to 3.0 s"
    assert ("waits", expected) == (finding.kind, finding.text)


@pytest.mark.extended
@pytest.mark.parametrize("slots", [None, 32])
def test_a_flood_ranks_above_the_slowdown_that_it_causes(slots: int | None) -> None:
    simulation = MonitorSimulation(slots=slots)
    simulation.service = lambda route, running: 0.05 * max(1.0, running / 8.0)
    for name in ("anna", "ben", "cleo"):
        simulation.client(name, pause_s=0.3)
    simulation.run(60.0)
    simulation.client("scraper-7", pause_s=0.0, connections=60)
    simulation.run(REPORTED_WITHIN_S)
    reported = set()
    for _ in range(90):
        simulation.run(1.0)
        reported.add(simulation.findings[0].text)
    effect = (
        "others wait less than 0.5 s for a slot" if slots is None else "others use GET /a, which is slower than before"
    )
    assert {f"scraper-7 sends far more than its share, on GET /a; {effect}"} == reported


def test_a_slowdown_names_who_has_most_of_the_running_requests_and_a_full_core() -> None:
    simulation = MonitorSimulation(slots=None)
    simulation.service = lambda route, running: 0.5 * max(1.0, running / 8.0)
    simulation.client("anna", pause_s=0.5)
    simulation.run(120.0)
    simulation.client("anna", pause_s=0.5, connections=40)  # it is alone, so nobody needs protection
    simulation.provider.runtime.cpu_s = simulation.clock
    simulation.run(15.0)
    assert simulation.findings[0].text.endswith(
        "; anna has most of the running requests; this process uses a full core"
    )


def test_a_rejected_bystander_is_an_alarm_even_if_its_name_is_part_of_the_flooders() -> None:
    customers = {"id:anna-batch": CustomerState(in_flight=8, waiting=80, share=0.5, cause="turn")}
    pools = {"default": PoolSample(slots=8, running=8, waiting=80, customers=customers)}

    def reported(*names: str) -> tuple[str, str]:
        rejected = {(name, "max_queue_total"): 1 for name in names}
        flood, refused = diagnose(samples_ending_with(*[{"pools": pools, "rejected": rejected}] * 5))
        assert ("id:anna-batch", refused.level) == (flood.customer, flood.level), "the flooder stands first"
        return refused.level, refused.text

    assert ("alarm", "requests of anna are rejected (max_queue_total)") == reported("id:anna", "id:anna-batch")
    assert "notice" == reported("id:anna-batch")[0]


@pytest.mark.extended
def test_rejections_are_counted_after_thousands_of_other_customers_were_rejected() -> None:
    simulation = MonitorSimulation()
    monitor = simulation.provider.runtime.monitor
    for number in range(1_500):
        simulation.provider.pause(f"gone-{number}")
        simulation.client(f"gone-{number}", pause_s=0.0)
        simulation.run(0.01)
        simulation.leave(f"gone-{number}")
        simulation.provider.resume(f"gone-{number}")
    simulation.run(70.0)
    simulation.provider.pause("anna")
    simulation.client("anna", pause_s=0.0)
    simulation.run(2.0)
    assert ["id:anna"] == list(monitor.summary()[0])
    assert monitor.rejected_by_reason()["paused"] > 1_500


@pytest.mark.parametrize(("customers", "kind"), [(["anna"], "calm"), ([], "unknown")])
def test_the_401s_of_a_scanner_are_no_incident(customers: list[str], kind: str) -> None:
    simulation = MonitorSimulation()
    simulation.status = lambda route, name: 401 if name.startswith("ip:") else 200
    for name in customers:
        simulation.client(name, pause_s=15.0)
    simulation.client("ip:198.51.100.9", pause_s=0.1, route="/.env")
    simulation.run(90.0)
    assert [kind] == [finding.kind for finding in simulation.findings]


def test_an_incident_is_not_resolved_by_requests_that_hang(caplog: pytest.LogCaptureFixture) -> None:
    simulation = healthy_service()
    simulation.service = lambda route, running: 0.25
    simulation.run(20.0)
    simulation.service = lambda route, running: 1e6
    simulation.run(60.0)
    assert "no longer measured: GET /orders takes " in caplog.text
    assert "resolved" not in caplog.text


def test_hanging_requests_are_reported_as_stuck() -> None:
    simulation = healthy_service()
    simulation.service = lambda route, running: 1000.0
    simulation.run(REPORTED_WITHIN_S)
    finding = simulation.findings[0]
    assert "stuck" == finding.kind
    assert finding.text.startswith("no request completes: ")


def test_a_customer_at_its_own_limit_is_reported_with_the_limit() -> None:
    simulation = healthy_service()
    simulation.client("batch", pause_s=0.0, connections=20, rps=5.0)
    simulation.run(REPORTED_WITHIN_S)
    finding = simulation.findings[0]
    expected = "batch waits for its own limit, 5 requests a second"
    assert ("own-limit", expected) == (finding.kind, finding.text)


def test_an_exhausted_quota_is_reported_with_its_customer() -> None:
    simulation = MonitorSimulation(tiers={"default": {"quota": "300/day"}})
    simulation.client("acme", pause_s=0.02)
    simulation.client("ben", pause_s=0.5)
    simulation.run(30.0)
    finding = simulation.findings[0]
    assert ("quota", "id:acme") == (finding.kind, finding.customer)
    assert finding.text.startswith("acme has used up its quota: ")


# -- diagnosis of given samples, without clients


def samples_ending_with(*changed: dict[str, object]) -> list[Sample]:
    """Return a minute of healthy samples, and then one sample a second with these fields."""
    calm = [
        Sample(at=float(at), pools={"default": PoolSample(slots=8, running=2, completed=10 * at, mean_latency_s=0.05)})
        for at in range(60)
    ]
    return calm + [Sample(at=60.0 + index, **fields) for index, fields in enumerate(changed)]  # type: ignore[arg-type]


def destination_with(calls: dict[str, int], *, waiting: int = 0) -> dict[str, DestinationStatus]:
    """An API with the responses that it has given so far."""
    name = "https://api.example.com"
    return {name: DestinationStatus(destination=name, waiting=waiting, in_flight=0, rps=0.0, calls=calls, routes={})}


@pytest.mark.parametrize(("automatic", "whole"), [(False, "8 slots"), (True, "6 running requests")])
def test_slow_clients_are_reported_with_the_slots_they_hold(automatic: bool, whole: str) -> None:
    customers = {"id:dial-up": CustomerState(in_flight=4, slow_readers=4)}
    pools = [
        PoolSample(slots=8, automatic=automatic, running=6, completed=served, mean_latency_s=0.05, customers=customers)
        for served in range(600, 680, 10)
    ]
    finding = diagnose(samples_ending_with(*({"pools": {"default": pool}} for pool in pools)))[0]
    expected = f"the clients of dial-up send their requests slowly, and hold 4 of {whole}; others wait "
    expected += "less than 0.5 s for a slot"
    assert ("slow-readers", expected) == (finding.kind, finding.text)


def test_a_redis_outage_is_an_alarm_with_its_cause() -> None:
    finding = diagnose(samples_ending_with({"redis_error": "its memory is full"}))[0]
    assert ("sharing", "alarm") == (finding.kind, finding.level)
    assert finding.text.startswith("Redis is unavailable")
    assert "its memory is full" in finding.advice


def test_a_blocked_event_loop_is_reported_once_it_runs_again() -> None:
    finding = diagnose(samples_ending_with({"loop_lag_s": 6.2}))[0]
    assert "the process stalled for 6 s: its event loop was blocked" == finding.text


def test_an_unreachable_destination_is_reported_with_its_waiting_jobs() -> None:
    fine = destination_with({"2xx": 900})
    down = destination_with({"2xx": 900, "none": 3}, waiting=12)
    finding = diagnose(samples_ending_with(*[{"destinations": fine}] * 20, {"destinations": down}))[0]
    assert "https://api.example.com does not respond: 3 of the last 3 requests failed, and 12 jobs wait for it" == (
        finding.text
    )


def test_a_single_failed_call_is_no_incident() -> None:
    fine = destination_with({"2xx": 900})
    once = destination_with({"2xx": 903, "none": 1})
    assert "calm" == diagnose(samples_ending_with({"destinations": fine}, {"destinations": once}))[0].level


def test_among_thousands_of_customers_the_busiest_is_always_shown_and_the_rate_is_right() -> None:
    simulation = MonitorSimulation(slots=400)
    for number in range(2_500):
        simulation.client(f"customer-{number}", pause_s=1.3)
    simulation.client("batch", pause_s=0.0, connections=5)
    simulation.run(3.0)
    pools = []
    for _ in range(3):
        simulation.run(1.0)
        pools.append(simulation.provider.runtime.monitor.samples()[-1].pools["default"])
    assert [True] * 3 == ["id:batch" in pool.customers for pool in pools]
    assert 1_900 == pytest.approx((pools[-1].completed - pools[0].completed) / 2, rel=0.1)


def test_open_streams_without_a_slot_do_not_hide_a_customer_that_uses_slots() -> None:
    gate = (provider := MonitorSimulation(slots=40).provider).runtime.gate
    policy = provider.runtime.current.policies["GET", "/", ""]
    for number in range(60):
        gate.detach(gate.acquire(gate.clock(), Caller(f"id:stream-{number}", "k", True, Limits()), policy))
    gate.acquire(gate.clock(), Caller("id:batch", "b", True, Limits()), policy)
    provider.runtime.gate.clock.advance(1.0)
    provider.runtime.monitor.take_sample()
    assert "id:batch" == next(iter(provider.runtime.monitor.samples()[-1].pools["default"].customers))


# -- the log ---------------------------------------------------------------------------------------------------------


def test_an_alarm_is_logged_once_at_its_start_and_once_when_resolved(caplog: pytest.LogCaptureFixture) -> None:
    simulation = healthy_service()
    simulation.service = lambda route, running: 0.25
    simulation.run(40.0)
    simulation.service = lambda route, running: 0.05
    simulation.run(40.0)
    began, ended = [record.getMessage() for record in caplog.records if "as long as before" in record.getMessage()]
    assert began.startswith("GET /orders takes ")
    assert ended.startswith("resolved: GET /orders takes ")


def test_a_harmless_flood_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    simulation = healthy_service()
    simulation.client("scraper-7", pause_s=0.0, connections=80)
    simulation.run(30.0)
    assert [] == [record.getMessage() for record in caplog.records if "scraper-7 sends" in record.getMessage()]


@pytest.mark.parametrize(("owner", "expected"), [("id:acme", "less than 0.5 s for a slot"), ("id:ben", "up to 2")])
def test_a_wait_under_an_address_counts_for_the_customer_that_the_app_names_later(
    monkeypatch: pytest.MonkeyPatch, owner: str, expected: str
) -> None:
    simulation = MonitorSimulation(slots=2)
    provider = simulation.provider
    policy = provider.runtime.current.policies["GET", "/a", ""]
    acme = Caller("id:acme", "a", True, Limits())
    address = Caller("ip:192.0.2.7", "b", True, Limits(), is_anonymous=True)
    for caller in (acme, acme, address):
        ticket = provider.runtime.gate.acquire(simulation.clock(), caller, policy)
    simulation.run(2.2)

    provider.runtime.gate.abandon(ticket)
    named = Caller(owner, "b", True, Limits())
    monkeypatch.setattr(
        provider.runtime.identity.directory, "reclassify", lambda caller, route: named if caller is address else caller
    )
    for _ in range(40):
        provider.runtime.gate.acquire(simulation.clock(), acme, policy)
    simulation.run(3.0)
    [flood] = [finding for finding in simulation.findings if finding.kind == "flood"]
    assert f"; others wait {expected}" in flood.text


def test_the_rejections_of_a_flooder_are_logged_with_the_command_that_pauses_it(
    caplog: pytest.LogCaptureFixture,
) -> None:
    simulation = healthy_service(max_wait=5.0)
    simulation.client("scraper-7", pause_s=0.0, connections=80)
    simulation.run(REPORTED_WITHIN_S)
    simulation.service = lambda route, running: 0.6
    simulation.run(15.0)
    [line] = [line for line in caplog.messages if line.startswith("rejected") and "scraper-7" in line]
    assert "max_wait 1" in line or "predicted_wait 1" in line
    assert line.endswith("logged as one total a minute. To stop it, run `ezthrottle pause scraper-7`.")
