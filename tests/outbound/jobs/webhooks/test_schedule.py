"""A delivery is retried on a fixed schedule, regardless of the response and of other receivers at its host."""

import json
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from aiohttp import web

from ezthrottle_provider.config.outbound import OutboundConfig, load_outbound
from ezthrottle_provider.errors import ConfigError
from ezthrottle_provider.outbound.http.models import Failure
from ezthrottle_provider.outbound.jobs.deliveries import build_delivery
from ezthrottle_provider.outbound.jobs.engine.sending.result_handler import ResultHandler
from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.states import OUTAGE, RetryLater
from ezthrottle_provider.outbound.rules.call import UNLIMITED_RETRIES, RetryPolicy
from ezthrottle_provider.outbound.rules.ratelimit.known_apis import known_apis
from ezthrottle_provider.outbound.rules.retry.classify import analyse_response, classify_response
from ezthrottle_provider.outbound.rules.retry.policy import RetryDecision, decide_retry
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, respond_by_path
from testsupport.outbound.fixtures import Clients, stores

DAY_S = 86_400
SCHEDULE_S = OutboundConfig().webhook_schedule
DELIVERY = build_delivery("https://app.example.com/", (), b"{}", delivers="1")
SECRET = "a secret of sixteen or more"


def attempts_at(
    job: Job, outcome: int | Failure, *, at_s: float = 0, attempts: int = 0, **more: Any
) -> Iterator[float]:
    """Yield the times of a job's attempts in virtual time, if each has the same outcome."""
    status, result = (outcome, classify_response(outcome, ())) if isinstance(outcome, int) else (0, outcome)
    due: int | None = int(at_s * 1000)
    options = {"status": status, "first_attempt_ms": 0, "schedule_s": SCHEDULE_S, "wait_s": None, **more}
    jitter = random.Random(1)
    while due is not None:
        yield due / 1000
        attempts += 1
        due = decide_retry(job, result, attempts=attempts, now_ms=due, **{"jitter": jitter.random(), **options}).due


@pytest.mark.parametrize(
    "outcome", [404, 401, 302, 429, 500, Failure("timeout"), Failure("too_many_redirects", final=True)], ids=str
)
def test_failing_delivery_gets_nine_attempts_in_a_day(outcome: int | Failure) -> None:
    assert [0, *SCHEDULE_S] == list(attempts_at(DELIVERY, outcome, jitter=0.0))
    for jitter in (0.3, 1.0):
        times = list(attempts_at(DELIVERY, outcome, jitter=jitter))
        assert 9 == len(times)
        assert 22 * 3600 < times[-1] < DAY_S


def test_control_ordinary_job_with_unlimited_retries_gets_thousands_of_attempts() -> None:
    job = Job(url=DELIVERY.url, retry_policy=RetryPolicy(max_retries=UNLIMITED_RETRIES))
    assert len(list(attempts_at(job, 500))) > 2_000


def test_retry_after_postpones_an_attempt_and_only_a_rate_limit_brings_it_forward() -> None:
    assert [0, 60, 300] == list(attempts_at(DELIVERY, 503, wait_s=60, jitter=0.0))[:3]
    assert list(range(0, DAY_S + 1, 3600)) == list(attempts_at(DELIVERY, 429, wait_s=3600))
    assert [0] == list(attempts_at(DELIVERY, 503, wait_s=DAY_S + 1))


def test_schedule_ignores_the_attempt_count_and_skips_missed_times() -> None:
    assert [600, *SCHEDULE_S[2:]] == list(attempts_at(DELIVERY, 404, at_s=600, attempts=25, jitter=0.0))
    assert [2 * DAY_S] == list(attempts_at(DELIVERY, 404, at_s=2 * DAY_S, attempts=1))


def test_a_schedule_may_be_empty_or_in_any_order_but_ends_within_a_day() -> None:
    assert [0] == list(attempts_at(DELIVERY, 500, schedule_s=()))
    from_variable = load_outbound(environ={"EZTHROTTLE_OUTBOUND_WEBHOOK_SCHEDULE": "60, 1.5"}).webhook_schedule
    assert [0, 1.5, 60] == list(attempts_at(DELIVERY, 500, schedule_s=from_variable, jitter=0.0))
    for invalid in ([0], [DAY_S + 1], 5):
        with pytest.raises(ConfigError, match="webhook_schedule"):
            load_outbound(webhook_schedule=invalid)


def test_each_event_to_a_failing_receiver_gets_nine_calls_in_a_simulated_day(
    clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    ages_ms: Counter[tuple[str, str]] = Counter()

    def without_waiting(job: Job, *args: Any, now_ms: int, **more: Any) -> RetryDecision:
        """Give each delivery a clock of its own, which jumps to its next attempt."""
        decision = decide_retry(job, *args, now_ms=ages_ms[job.url, job.delivers], **{**more, "first_attempt_ms": 0})
        if decision.due is None:
            return decision
        ages_ms[job.url, job.delivers] = decision.due
        return replace(decision, due=now_ms)

    monkeypatch.setattr("ezthrottle_provider.outbound.jobs.engine.sending.result_handler.decide_retry", without_waiting)
    statuses = {"removed": 404, "locked": 401, "login": 302, "down": 500}
    destination.always = respond_by_path(**statuses)
    client = clients(webhook_secret=SECRET, webhook_schedule=SCHEDULE_S, webhook_rps=10_000)
    urls = [f"{destination.url}/{name}" for name in statuses]
    receipts = [receipt for number in range(3) for receipt in client.send_event(urls, "step", number)]
    assert {"execution_deadline_exceeded"} == {client.wait(one["job_id"], 60).reason for one in receipts}
    calls = Counter((call.path, call.headers["webhook-id"]) for call in destination.calls)
    assert [9] * 12 == list(calls.values())
    assert all(22 * 3600 < age_ms / 1000 <= DAY_S for age_ms in ages_ms.values())


def test_a_receiver_that_is_down_delays_no_retry_of_another_at_its_host(clients: Clients, destination: API) -> None:
    """A retry budget would allow these 30 events three retries, and then one a minute."""
    destination.always = respond_by_path(down=500, flaky=502)
    client = clients(webhook_secret=SECRET, webhook_schedule=[0.05, 3600], webhook_rps=10_000)
    for number in range(30):
        client.send_event(f"{destination.url}/down", "step", number)
    until(lambda: destination.paths.count("/down") >= 30)
    client.send_event(f"{destination.url}/flaky", "step")
    client.submit_job(url=destination.url, webhook_url=f"{destination.url}/flaky")
    until(lambda: (destination.paths.count("/down"), destination.paths.count("/flaky")) == (60, 4))


def test_retries_that_an_older_version_left_to_the_retry_budget_are_all_sent(
    clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    def save_as_released(handler: ResultHandler, handle: Any, pending: Any, _: Any, decision: Any, **__: Any) -> None:
        handler._dispatcher.reschedule(handle, pending, RetryLater(decision.due, 1, OUTAGE, 500))

    def save(handler: ResultHandler, handle: Any, pending: Any, *more: Any, **options: Any) -> None:
        (save_today if pending.attempts else save_as_released)(handler, handle, pending, *more, **options)

    save_today = ResultHandler._save_outcome
    monkeypatch.setattr(ResultHandler, "_save_outcome", save)
    destination.always = respond_by_path(down=500)
    client = clients(webhook_secret=SECRET, webhook_schedule=[0.05, 3600], webhook_rps=10_000)
    for number in range(30):
        client.send_event(f"{destination.url}/down", "step", number)
    until(lambda: len(destination.calls) == 60)


def test_a_redirect_loop_is_a_failed_attempt(clients: Clients, destination: API) -> None:
    destination.responses.extend(web.Response(status=307, headers={"Location": "/loop"}) for _ in range(6))
    client = clients(webhook_secret=SECRET)
    [receipt] = client.send_event(f"{destination.url}/loop", "step")
    assert (True, 2) == (client.wait(receipt["job_id"], 30).ok, client.status(receipt["job_id"]).tries)


@stores("sqlite", "redis", extended=("cluster",))
@pytest.mark.parametrize("sign", ["a success", "resend_events"])
def test_a_receiver_that_is_back_gets_its_waiting_events_in_order(
    clients: Clients, destination: API, sign: str
) -> None:
    client = clients(webhook_schedule=[3_600], webhook_secret="a secret of ours, long enough")
    destination.responses.append(web.Response(status=503))
    for number in range(5):
        client.send_event(destination.url, f"event.{number}", order_key="customer")
    until(lambda: any(delivery.cause for delivery in client.deliveries(destination.url)))

    if sign == "resend_events":
        # The failure is visible a moment before the engine has noted that it is saved.
        until(lambda: not client.waiting, meanwhile=lambda: client.resend_events(destination.url), within_s=20)
    else:
        client.send_event(destination.url, "other")
        until(lambda: not client.waiting, within_s=20)
    types = [json.loads(call.body)["type"] for call in destination.calls[1:]]
    assert [f"event.{number}" for number in range(5)] == [one for one in types if one != "other"]


def test_an_event_that_is_always_rejected_is_not_sent_after_each_success(clients: Clients, destination: API) -> None:
    async def respond(request: web.Request) -> web.Response:
        return web.Response(status=500 if b"poison" in await request.read() else 200)

    destination.always = respond
    client = clients(webhook_schedule=[3_600], webhook_secret="a secret of ours, long enough")
    client.send_event(destination.url, "poison")
    for _ in range(20):
        [receipt] = client.send_event(destination.url, "other")
        client.wait(receipt["job_id"], timeout=20)
    assert sum(b"poison" in call.body for call in destination.calls) <= 3


@pytest.mark.parametrize(
    ("job", "status", "is_limited"),
    [(DELIVERY, 429, True), (DELIVERY, 503, True), (DELIVERY, 500, False), (Job(url=DELIVERY.url), 503, False)],
)
def test_only_a_receivers_503_counts_as_a_rate_limit(job: Job, status: int, is_limited: bool) -> None:
    analysis = analyse_response(job, status, (), b"", now=0, apis=known_apis(), judge=None, keyed=False, repeated=False)
    assert is_limited == (analysis.classification.limited and analysis.classification.scope == "key")


@stores("sqlite", "redis")
def test_a_receiver_that_sheds_load_is_slowed_down(clients: Clients, destination: API) -> None:
    destination.responses.append(web.Response(status=503))
    client = clients(webhook_schedule=[3_600], webhook_secret=SECRET, webhook_rps=20)
    client.send_event(destination.url, "first")
    until(lambda: any(delivery.cause for delivery in client.deliveries(destination.url)))
    client.send_event(destination.url, "second")

    until(lambda: not client.waiting)
    # The first cooldown lasts twenty intervals.
    assert destination.calls[1].at - destination.calls[0].at > 0.9
