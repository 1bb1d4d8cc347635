"""The ``headers`` function of a destination supplies credentials before each request, and again after a 401."""

import asyncio
import hashlib
import itertools
import threading
import time
from collections.abc import Callable

import pytest
from aiohttp import web

from ezthrottle_provider import EZThrottle, Step, StepType
from ezthrottle_provider.errors import ConfigError, CredentialsRevokedError, JobError
from ezthrottle_provider.outbound.rules.retry import policy
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api, respond_by_path
from testsupport.outbound.fixtures import Clients, stores

pytestmark = pytest.mark.slow


def with_function(clients: Clients, function: Callable, **entry: object) -> EZThrottle:
    return clients(destinations={"127.0.0.1": {"headers": function, **entry}})


class Tokens:
    """An API whose token expires after some requests, and an app that caches a token until it is rejected."""

    def __init__(self, good_for: int) -> None:
        self.good_for = good_for
        self.served = 0
        self.cached = "0"
        self.lock = threading.Lock()

    @property
    def valid(self) -> str:
        return str(self.served // self.good_for)

    async def respond(self, request: web.Request) -> web.Response:
        if request.headers.getall("Authorization") != [self.valid]:
            return web.Response(status=401)
        self.served += 1
        return web.Response()

    def headers(self, call) -> dict[str, str]:
        with self.lock:
            if call.refused.get("authorization") == self.cached:
                self.cached = self.valid
            return {"Authorization": self.cached}


@pytest.mark.parametrize("is_refreshed", [True, False], ids=["refreshed", "control"])
def test_expired_token_is_refreshed_and_fails_no_job(clients: Clients, destination: API, is_refreshed: bool) -> None:
    tokens = Tokens(good_for=8)
    destination.always = tokens.respond
    client = with_function(
        clients, tokens.headers if is_refreshed else None, rps=200, max_concurrent=4 if is_refreshed else 1
    )
    job = {"url": destination.url, "method": "POST", "headers": {"authorization": "0"}}
    statuses = [client.wait(receipt["job_id"], 30).status_code for receipt in client.submit_many([job] * 24)]
    served = 24 if is_refreshed else 8
    assert (served, served, 24 - served) == (tokens.served, statuses.count(200), statuses.count(401))


@stores("sqlite", "redis", extended=("cluster",))
@pytest.mark.parametrize("stall_s", [0.0, 0.4], ids=["on time", "late"])
def test_resend_after_a_401_keeps_the_rate_and_a_second_401_is_final(
    clients: Clients, destination: API, stall_s: float
) -> None:
    async def headers(call) -> dict[str, str]:
        if call.refused:
            # Block the engine while the second request is due.
            asyncio.get_running_loop().call_later(0.1, time.sleep, stall_s)
        return {"Authorization": "x"}

    destination.always = respond_by_path(closed=401)
    client = with_function(clients, headers, rps=4)
    started_at = time.monotonic()
    assert 401 == client.queue_and_wait(f"{destination.url}/closed", timeout=30).status_code
    assert (2, True) == (len(destination.calls), destination.calls[1].at - started_at > 0.24)


def test_served_request_is_not_repeated_if_its_redirect_gets_a_401(clients: Clients, destination: API) -> None:
    destination.responses.extend([web.Response(status=303, headers={"Location": "/receipt"}), web.Response(status=401)])
    client = with_function(clients, lambda call: {"Authorization": "x"})
    assert 303 == client.queue_and_wait(destination.url, method="POST", timeout=30).status_code
    assert ["POST", "GET"] == [call.method for call in destination.calls]


@stores("sqlite", "redis", extended=("cluster",))
def test_each_attempt_is_signed_anew_and_no_signature_is_stored(
    clients: Clients, destination: API, dump_store: Callable[[], bytes]
) -> None:
    nonces = itertools.count()
    seen = []

    async def sign(call) -> dict[str, str]:
        seen.append(call)
        return {"X-Signature": f"signed-{next(nonces)}-{hashlib.sha256(call.body).hexdigest()}"}

    destination.responses.append(web.Response(status=429, headers={"retry-after-ms": "1"}))
    client = with_function(clients, sign)
    url = f"{destination.url}/orders?key=hidden"
    with api() as receiver:
        assert client.queue_and_wait(
            url, method="POST", body="5", user_id="anna", webhook_url=receiver.url, timeout=30
        ).ok
        client.close(drain=10)
    assert 2 == len({call.headers["X-Signature"] for call in destination.calls})
    assert ("anna", "POST", url, b"5") == (seen[0].user, seen[0].method, seen[0].url, seen[0].body)
    assert seen[0].headers["idempotency-key"] == destination.calls[0].headers["idempotency-key"]
    assert "X-Signature" not in receiver.calls[0].headers
    assert "hidden" not in repr(seen[0]) and b"signed-" not in dump_store()


@pytest.mark.parametrize("fault", ["raises", "hangs", "returns a text", "returns a line break"])
def test_job_waits_while_the_headers_function_fails(
    clients: Clients, destination: API, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(policy, "_MAX_BACKOFF_S", 0.01)
    invocations = itertools.count()

    async def headers(call) -> object:
        if next(invocations) > 6:
            return {"Authorization": "good"}
        if fault == "raises":
            raise KeyError("a secret")
        await asyncio.sleep(60 if fault == "hangs" else 0)
        return "a secret" if fault == "returns a text" else {"Authorization": "a secret\r\nX: y"}

    client = with_function(clients, headers, timeout=0.05 if fault == "hangs" else 30)
    assert client.queue_and_wait(destination.url, method="POST", timeout=30, timeout_ms=10_000).ok
    assert ["good"] == [call.headers["Authorization"] for call in destination.calls]
    assert 1 == caplog.text.count("its jobs wait") and "a secret" not in caplog.text


@pytest.mark.parametrize("calls", [0, 1], ids=["at once", "after a 401"])
def test_revoked_credentials_fail_a_job_which_can_then_be_retried(
    clients: Clients, destination: API, calls: int
) -> None:
    grant = "old" * calls

    def headers(call) -> dict[str, str]:
        if not grant or call.refused:
            raise CredentialsRevokedError
        return {"Authorization": grant}

    destination.responses.extend([web.Response(status=401) for _ in range(calls)])
    client = with_function(clients, headers, rps=100)
    result = client.queue_and_wait(destination.url, method="POST", timeout=30)
    assert ("credentials_revoked", calls) == (result.reason, len(destination.calls))
    grant = "new"
    assert client.retry(result.job_id) and client.wait(result.job_id, 30).ok


@pytest.mark.parametrize("is_revoked", [True, False], ids=["revoked", "control"])
def test_users_with_revoked_credentials_leave_their_turns_to_others(
    clients: Clients, destination: API, is_revoked: bool
) -> None:
    turns = {}  # by URL: a job that misses its send time is started again

    async def headers(call) -> dict[str, str]:
        turns[call.url] = call.user
        if is_revoked and call.user != "ada":
            raise CredentialsRevokedError
        return {}

    client = with_function(clients, headers, rps=200, max_concurrent=1)
    users = enumerate(["bo", "cy", "di", "ada"] * 15)
    jobs = client.submit_many([{"url": f"{destination.url}/{number}", "user_id": user} for number, user in users])
    for job in jobs:
        client.wait(job["job_id"], 30)
    assert is_revoked == (list(turns.values())[:30].count("ada") == 15)


def test_slow_headers_function_fails_no_job(clients: Clients, destination: API) -> None:
    client = with_function(clients, lambda call: time.sleep(0.1) or {"Authorization": "x"}, rps=50)
    assert all(client.wait(one["job_id"], 30).ok for one in client.submit_many([{"url": destination.url}] * 10))


def test_a_frugal_step_gets_the_headers_too(clients: Clients, destination: API) -> None:
    client = with_function(clients, lambda call: {"Authorization": "x"})
    client.wait(Step(client).url(destination.url).type(StepType.FRUGAL).execute()["job_id"], 30)
    assert "x" == destination.calls[0].headers["Authorization"]


def test_jobs_get_the_headers_after_a_webhook_to_their_host_and_webhooks_do_not(
    clients: Clients, destination: API
) -> None:
    entry = {"headers": lambda call: {"Authorization": "x"}}
    client = clients(destinations={destination.url.removeprefix("http://"): entry})
    with api() as other:
        client.submit_job(url=other.url, webhook_url=f"{destination.url}/hook")
        until(lambda: destination.calls)
    client.queue_and_wait(f"{destination.url}/job", timeout=30)
    assert {"/hook": None, "/job": "x"} == {call.path: call.headers.get("Authorization") for call in destination.calls}


def test_unknown_headers_function_and_function_name_in_a_job_are_rejected(clients: Clients, destination: API) -> None:
    with pytest.raises(ConfigError, match="headers"):
        with_function(clients, "no_such_module:headers")
    with pytest.raises(JobError, match="headers"):
        clients().submit_job(url=destination.url, headers="os:getcwd")


def test_requests_that_waited_for_a_token_are_not_sent_in_a_burst(clients: Clients, destination: API) -> None:
    token_ready_at = time.monotonic() + 0.8
    client = with_function(
        clients, lambda call: time.sleep(max(0, token_ready_at - time.monotonic())) or {}, rps=10, max_concurrent=8
    )
    assert all(client.wait(one["job_id"], 30).ok for one in client.submit_many([{"url": destination.url}] * 8))
    assert destination.calls[-1].at - token_ready_at > 0.4
