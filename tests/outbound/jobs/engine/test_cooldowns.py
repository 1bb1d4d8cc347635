"""A 429 or a stalled request delays only the requests in its scope, both for jobs and for the httpx transport."""

import asyncio
import json
import secrets
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
import pytest
from aiohttp import web

from ezthrottle_provider.errors import OverBudgetError
from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.outbound.client_mode import adapters
from testsupport.helpers import until
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients, stores
from testsupport.redis_servers import RedisServer

pytestmark = pytest.mark.slow

# A request that must not be sent would arrive within this time.
QUIET_S = 0.25
SCOPES = {
    "recipient in the path": lambda who, n: {"path": f"/codes/{who}"},
    "recipient in JSON": lambda who, n: {"body": {"to": who, "text": f"code {n}"}},
    "recipient in a form": lambda who, n: {"body": f"From=1&To={who}&Body={n}"},
    "tenant in a header": lambda who, n: {"path": f"/invoices/{n}", "headers": {"X-Tenant-Id": who}},
    "tenant in the path": lambda who, n: {"path": f"/shops/{who}/orders/{n}"},
    "model": lambda who, n: {"body": {"model": who, "input": f"text {n}"}},
}


class FakeApi:
    """An API that rejects or stalls the requests that contain ``bad``. It also builds jobs with one API key."""

    def __init__(self, api: API) -> None:
        self.api = api
        self.key = secrets.token_hex(16)
        self.bad = "bad"
        self.hangs = False
        self.headers = {"Retry-After": "600"}
        self.served = self.rejected = 0
        api.always = self._respond

    async def _respond(self, request: web.Request) -> web.Response:
        if self.bad not in f"{request.path} {request.headers.get('X-Tenant-Id')} {await request.text()}":
            self.served += 1
            return web.Response()
        self.rejected += 1
        while self.hangs:  # noqa: ASYNC110 - the test's thread ends it
            await asyncio.sleep(0.05)
        return web.Response(status=429, headers=self.headers)

    def jobs(self, kind: str, *names: str) -> list[dict]:
        requests = [SCOPES[kind](name, number) for number, name in enumerate(names)]
        return [
            {
                "url": self.api.url + one.get("path", "/send"),
                "method": "POST",
                "headers": {"Authorization": f"Bearer {self.key}", **one.get("headers", {})},
                "body": body if isinstance(body := one.get("body", ""), str) else json.dumps(body),
            }
            for one in requests
        ]

    def settles_at(self, served: int, rejected: int, quiet_s: float = QUIET_S) -> None:
        until(lambda: self.served >= served and self.rejected >= rejected)
        time.sleep(quiet_s)
        assert (served, rejected) == (self.served, self.rejected)


@pytest.fixture
def fake_api(destination: API) -> FakeApi:
    return FakeApi(destination)


Send = Callable[..., None]


@pytest.fixture(params=["one process", "two processes"])
def send(request: pytest.FixtureRequest, store_server: RedisServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Send]:
    """Send requests with httpx, each in a thread. With Redis, two clients that share nothing else take turns."""
    with ExitStack() as stack:
        clients: list[httpx.Client] = []
        threads = ThreadPoolExecutor(64)
        stack.callback(threads.shutdown, cancel_futures=True)

        def call(client: httpx.Client, job: dict) -> None:
            with suppress(httpx.TimeoutException):
                client.post(job["url"], headers=job["headers"], content=job["body"], timeout=3)

        def send_all(jobs: list[dict], **options: object) -> None:
            client_count = 2 if request.param == "two processes" else 1
            while len(clients) < client_count:
                monkeypatch.setattr(adapters, "_pacers", {})
                shared = {"redis_url": store_server.url} if request.param == "two processes" else {}
                clients.append(httpx.Client(transport=EZThrottleTransport(rps=100, **shared, **options)))
                stack.callback(clients[-1].close)
                stack.callback(threads.shutdown)
            for job in jobs:
                clients.reverse()
                threads.submit(call, clients[0], job)

        yield send_all


OTHERS = [f"ok{number}" for number in range(10)]


@stores("sqlite")
@pytest.mark.parametrize("kind", SCOPES)
def test_long_cooldown_delays_only_the_jobs_in_its_scope(clients: Clients, fake_api: FakeApi, kind: str) -> None:
    clients(rps=200).submit_many(fake_api.jobs(kind, "bad", "bad", *OTHERS, "bad", *OTHERS))
    fake_api.settles_at(served=20, rejected=1)


@pytest.mark.parametrize("kind", ["recipient in JSON", pytest.param("tenant in a header", marks=pytest.mark.extended)])
def test_long_cooldown_delays_only_the_httpx_requests_in_its_scope(send: Send, fake_api: FakeApi, kind: str) -> None:
    send(fake_api.jobs(kind, "bad"))
    until(lambda: fake_api.rejected)
    time.sleep(0.1)
    send(fake_api.jobs(kind, "bad", "bad", *OTHERS, "bad", "bad", *OTHERS))
    fake_api.settles_at(served=20, rejected=1)


def to_channels(fake_api: FakeApi, *numbers: int) -> list[dict]:
    return [
        {**fake_api.jobs("model", "any")[0], "url": f"{fake_api.api.url}/api/channels/{n}/messages"} for n in numbers
    ]


def test_a_global_limit_stops_all_channels_of_a_bot_in_all_workers_and_no_other_bot(
    clients: Clients, fake_api: FakeApi
):
    fake_api.bad = "channels/1/"
    fake_api.headers["X-RateLimit-Global"] = "true"
    options = {"apis": {"bot": {"hosts": ["127.0.0.1"], "like": "discord"}}}
    first = clients(**options)
    _ = clients(**options)
    first.submit_many(to_channels(fake_api, 1))
    fake_api.settles_at(served=0, rejected=1)
    first.submit_many(to_channels(fake_api, *range(2, 10)))
    fake_api.key = "another"
    first.submit_many(to_channels(fake_api, 2))
    fake_api.settles_at(served=1, rejected=1)


def test_global_limit_stops_all_channels_of_a_bot_in_all_httpx_clients(
    send: Send, fake_api: FakeApi, tmp_path: Path
) -> None:
    fake_api.bad = "channels/1/"
    fake_api.headers["X-RateLimit-Global"] = "true"
    (config := tmp_path / "bot.toml").write_text('[outbound.apis.bot]\nhosts = ["127.0.0.1"]\nlike = "discord"')
    send(to_channels(fake_api, 1), config=config)
    fake_api.settles_at(served=0, rejected=1)
    send(to_channels(fake_api, *range(2, 10)))
    fake_api.key = "another"
    send(to_channels(fake_api, 2))
    fake_api.settles_at(served=1, rejected=1)


@stores("sqlite", "redis", extended=("cluster",))
def test_rate_limited_key_sends_one_probe_job(clients: Clients, fake_api: FakeApi) -> None:
    fake_api.bad = ""
    clients(rps=200).submit_many(fake_api.jobs("recipient in JSON", *OTHERS))
    fake_api.settles_at(served=0, rejected=2)


def test_rate_limited_key_sends_one_probe_across_httpx_clients(send: Send, fake_api: FakeApi) -> None:
    fake_api.bad = ""
    send(fake_api.jobs("recipient in JSON", "first"))
    until(lambda: fake_api.rejected)
    time.sleep(0.1)
    send(fake_api.jobs("recipient in JSON", *OTHERS))
    fake_api.settles_at(served=0, rejected=2)


def test_no_probe_is_sent_if_all_jobs_are_alike(clients: Clients, fake_api: FakeApi) -> None:
    clients(rps=200).submit_many(fake_api.jobs("recipient in JSON", *["bad"] * 5))
    fake_api.settles_at(served=0, rejected=1)


def test_no_probe_is_sent_if_the_limit_is_known_to_cover_the_key(clients: Clients, fake_api: FakeApi) -> None:
    client = clients(rps=200, apis={"ours": {"hosts": ["127.0.0.1"], "like": "stripe"}})
    client.submit_many(fake_api.jobs("recipient in JSON", "bad", *OTHERS))
    fake_api.settles_at(served=0, rejected=1)


def test_job_that_arrives_late_behind_a_long_queue_can_be_the_probe(clients: Clients, fake_api: FakeApi) -> None:
    client = clients(rps=2_000)
    client.submit_many(fake_api.jobs("tenant in a header", *["bad"] * 300))
    fake_api.settles_at(served=0, rejected=1)
    client.submit_many(fake_api.jobs("tenant in a header", *OTHERS))
    fake_api.settles_at(served=10, rejected=1)


def test_two_rate_limited_scopes_are_found_one_after_the_other(clients: Clients, fake_api: FakeApi) -> None:
    clients(rps=50).submit_many(fake_api.jobs("recipient in JSON", "bad1", *OTHERS, "bad2", *OTHERS, "bad1", "bad2"))
    fake_api.settles_at(served=20, rejected=2)


@stores("sqlite", "redis", extended=("cluster",))
def test_delayed_jobs_run_when_the_cooldown_ends(clients: Clients, fake_api: FakeApi) -> None:
    fake_api.headers = {"Retry-After": "1"}
    client = clients(rps=200)
    jobs = client.submit_many(fake_api.jobs("recipient in JSON", "bad", *OTHERS, "bad"))
    until(lambda: fake_api.rejected)
    fake_api.bad = "nobody"
    assert all(client.wait(job["job_id"], timeout=30).ok for job in jobs)
    first, *later = [call.at for call in fake_api.api.calls if b"bad" in call.body]
    assert (2, True) == (len(later), min(later) - first >= 1.0)
    assert [2, 1] == [client.status(job["job_id"]).tries for job in (jobs[0], jobs[-1])]


@stores("sqlite", extended=("redis", "cluster"))
@pytest.mark.parametrize(("bad", "served"), [("bad", 20), ("", 0)], ids=["of one recipient", "of the key"])
def test_cooldown_survives_a_restart(clients: Clients, fake_api: FakeApi, bad: str, served: int) -> None:
    fake_api.bad = bad
    # If the whole key is limited, the probe is rejected too.
    rejected = 1 if bad else 2
    with clients(rps=200) as client:
        client.submit_many(fake_api.jobs("recipient in JSON", "bad", *OTHERS))
        fake_api.settles_at(served=served // 2, rejected=rejected)
    clients(rps=200).submit_many(fake_api.jobs("recipient in JSON", "bad", *OTHERS))
    fake_api.settles_at(served=served, rejected=rejected)


@stores("redis", extended=("cluster",))
def test_all_workers_respect_the_cooldown_of_a_scope(clients: Clients, fake_api: FakeApi) -> None:
    workers = [clients(rps=100) for _ in range(4)]
    workers[0].submit_many(fake_api.jobs("recipient in JSON", "bad", *OTHERS, *["bad"] * 8, *OTHERS))
    fake_api.settles_at(served=20, rejected=1)


def test_stalled_jobs_leave_slots_for_other_jobs(clients: Clients, fake_api: FakeApi) -> None:
    fake_api.hangs = True
    # On a busy machine, detecting a stall takes half a second.
    client = clients(rps=40)
    client.submit_many(fake_api.jobs("recipient in JSON", *["bad", *OTHERS[:3]] * 20))
    until(lambda: fake_api.served == 60)
    # Eight may stall, plus those that were sent before the stalls were detected.
    assert fake_api.rejected <= 16
    client.close(grace=0)


def test_stalled_httpx_requests_leave_slots_for_other_requests(send: Send, fake_api: FakeApi) -> None:
    fake_api.hangs = True
    send(fake_api.jobs("recipient in JSON", *["bad", *OTHERS[:5]] * 6))
    until(lambda: fake_api.served == 30)
    fake_api.hangs = False


def test_api_that_stalls_entirely_gets_further_requests_only_step_by_step(clients: Clients, fake_api: FakeApi) -> None:
    fake_api.bad = ""
    fake_api.hangs = True
    client = clients(rps=200)
    client.submit_many(fake_api.jobs("recipient in JSON", *OTHERS))
    until(lambda: fake_api.rejected >= 5)
    client.close(grace=0)

    # One goes alone, two follow once that has stalled, and two more half a second later.
    first, second, _, fourth, *_ = (call.at for call in fake_api.api.calls)
    assert second - first > 0.25
    assert fourth - first > 0.75


@pytest.mark.parametrize("hangs", [False, True], ids=["rejects", "hangs"])
def test_failing_webhook_receiver_delays_no_other_receiver_on_its_host(
    clients: Clients, fake_api: FakeApi, hangs: bool
) -> None:
    fake_api.hangs = hangs
    fake_api.bad = "/bad"  # a webhook's body has a job's id, whose hex digits may spell the word
    client = clients()
    url = fake_api.api.url
    client.submit_many([{"url": url, "webhook_url": f"{url}/{name}"} for name in ["bad", "bad", "bad", "ok", "ok"]])
    until(lambda: fake_api.api.paths.count("/ok") == 2)
    assert fake_api.api.paths.count("/bad") <= (3 if hangs else 1)
    client.close(grace=0)


# --- budgets


@pytest.mark.parametrize(
    ("limits", "cost"),
    [({"budget": ["6 points/hour"]}, {"points": 1}), ({"budget": ["100/second", "6/hour"]}, {})],
    ids=["points", "requests"],
)
def test_budget_spending_survives_a_restart(clients: Clients, fake_api: FakeApi, limits: dict, cost: dict) -> None:
    jobs = [{**job, "cost": cost} for job in fake_api.jobs("model", *OTHERS)]
    options = {"destinations": {"127.0.0.1": {"rps": 200, **limits}}}
    with clients(**options) as client:
        client.submit_many(jobs[:4])
        until(lambda: fake_api.served == 4)
    clients(**options).submit_many(jobs)
    fake_api.settles_at(served=6, rejected=0)


def test_refunded_last_units_of_a_budget_are_used(clients: Clients, destination: API) -> None:
    async def respond(request: web.Request) -> web.Response:
        is_last = len(destination.calls) == 4
        await asyncio.sleep(0.3 if is_last else 0)  # meanwhile the next job finds the budget used up
        return web.Response(status=429 if is_last else 200, headers={"Retry-After": "0"} if is_last else {})

    destination.always = respond
    client = clients(destinations={"127.0.0.1": {"rps": 100, "budget": ["4 points/hour"]}})
    job = {"url": destination.url, "cost": {"points": 1}, "headers": {"Authorization": secrets.token_hex(16)}}
    client.submit_many([job] * 5)
    until(lambda: len(destination.calls) == 5, within_s=20)


def test_budget_applies_across_httpx_clients(send: Send, fake_api: FakeApi) -> None:
    send(fake_api.jobs("model", *OTHERS), destinations={"127.0.0.1": {"rps": 100, "budget": ["6/hour"]}})
    fake_api.settles_at(served=6, rejected=0)


def test_jobs_resume_when_the_budget_window_has_room(clients: Clients, fake_api: FakeApi) -> None:
    started_at = time.monotonic()
    clients(destinations={"127.0.0.1": {"rps": 100, "budget": ["4/second"]}}).submit_many(
        fake_api.jobs("model", *OTHERS[:8])
    )
    until(lambda: fake_api.served == 8)
    assert all(call.at - started_at > 0.9 * (number // 4) for number, call in enumerate(fake_api.api.calls))


def small_model(api: API, *, names_cause: bool) -> dict:
    """Give an API a limit of 1,000 tokens a minute, and return a request to it without a prompt."""

    async def respond(request: web.Request) -> web.Response:
        limits = {"limit": "1000", "remaining": "1000", "reset": "0s"}
        headers = {f"x-ratelimit-{name}-tokens": value for name, value in limits.items()}
        if len(await request.read()) < 4_000:
            return web.json_response({}, headers=headers)
        message = "Request too large for gpt-4o on tokens per min (TPM): Limit 1000" if names_cause else "Slow down"
        return web.json_response({"error": {"message": message}}, status=429, headers=headers)

    api.always = respond
    headers = {"Authorization": f"Bearer {secrets.token_hex(16)}"}
    return {"url": f"{api.url}/v1/chat/completions", "method": "POST", "headers": headers}


@pytest.mark.parametrize(("letters", "names_cause", "calls"), [(8_000, False, 2), (4_400, True, 3), (4_400, False, 3)])
def test_job_larger_than_the_announced_budget_fails_at_once(
    clients: Clients, destination: API, letters: int, names_cause: bool, calls: int
) -> None:
    client = clients()
    call = small_model(destination, names_cause=names_cause)
    texts = ["a", "x" * letters, "a"]
    results = [client.queue_and_wait(**call, body={"input": text, "max_tokens": 5}, timeout=20) for text in texts]
    assert (["", "over_budget", ""], calls) == ([result.reason for result in results], len(destination.calls))


def test_over_budget_error_of_httpx_names_the_cost_and_the_budget(destination: API) -> None:
    call = small_model(destination, names_cause=True)
    with httpx.Client(transport=EZThrottleTransport(rps=100)) as client:
        client.request(**call, json={"input": "a", "max_tokens": 5})
        with pytest.raises(OverBudgetError, match="may use 2,005 tokens, and the budget has 1,000 in 60 s"):
            client.request(**call, json={"input": "x" * 8_000, "max_tokens": 5})
