"""The transports work with their clients' features: proxies, copies, Trio, uploads and the retries of SDKs."""

import copy
import io
import logging
import pickle
import re
import threading
import time

import httpx
import pytest
import requests
from aiohttp import web

from ezthrottle_provider.httpx import AsyncEZThrottleTransport, EZThrottleTransport
from ezthrottle_provider.requests import EZThrottleAdapter
from testsupport.outbound.fake_api import API

FAST = {"rps": 10_000}
# Messages say how much of a cooldown is left, in tenths of a second.
REST_OF_A_MINUTE = r"(60|5\d(\.\d)?) s"


def rate_limited(after: str = "60", body: str = "") -> web.Response:
    return web.Response(status=429, headers={"Retry-After": after} if after else {}, text=body)


def test_async_transport_paces_and_retries_under_trio(destination: API) -> None:
    import trio  # takes a third of a second

    async def main() -> list[int]:
        found: list[int] = []
        async with httpx.AsyncClient(transport=AsyncEZThrottleTransport(rps=50)) as client:

            async def call() -> None:
                found.append((await client.get(destination.url)).status_code)

            async with trio.open_nursery() as nursery:
                for _ in range(5):
                    nursery.start_soon(call)
        return found

    destination.responses.extend([rate_limited("0.01")])
    assert [200] * 5 == trio.run(main)


def test_cooldown_longer_than_timeout_raises_immediately(destination: API, caplog: pytest.LogCaptureFixture) -> None:
    destination.responses.append(rate_limited())
    with httpx.Client(transport=EZThrottleTransport(**FAST), timeout=5) as client:
        assert client.get(destination.url).status_code == 429
        began = time.monotonic()
        with pytest.raises(httpx.PoolTimeout, match=f"no request for {REST_OF_A_MINUTE}"):
            client.get(destination.url)
    assert time.monotonic() - began < 5, "its timeout"
    assert re.search(f"asked for no request in the next {REST_OF_A_MINUTE}", caplog.text)
    assert len(destination.calls) == 1


def test_answer_429_returns_a_response_with_retry_after(destination: API) -> None:
    destination.responses.append(rate_limited())
    with httpx.Client(transport=EZThrottleTransport(answer_429=True, **FAST), timeout=5) as client:
        client.get(destination.url)
        response = client.get(destination.url)
    assert 429 == response.status_code
    assert 50 <= int(response.headers["Retry-After"]) <= 60
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(answer_429=True, **FAST))
        # The cooldown applies to all clients of this process.
        response = session.get(destination.url, timeout=5)
    assert 429 == response.status_code
    assert 50 <= int(response.headers["Retry-After"]) <= 60
    assert response.json()["error"]["type"] == "rate_limit_error"
    assert len(destination.calls) == 1


def test_exhausted_credit_response_is_returned_intact_without_retry(destination: API) -> None:
    text = '{"error": {"type": "insufficient_quota"}}'
    destination.responses.extend([rate_limited("", text), rate_limited("", text)])
    transport = EZThrottleTransport(**FAST)
    with httpx.Client(transport=transport) as client, client.stream("POST", destination.url, content=b"x") as response:
        assert text.encode() == b"".join(response.iter_raw())
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(**FAST))
        assert text == session.post(destination.url, data=b"x").text


def test_response_that_quotes_an_error_code_is_not_retried(destination: API) -> None:
    body = {"error": None, "text": "rate_limit_exceeded", "seen": [{"error": {"code": "rate_limit_exceeded"}}]}
    destination.responses.extend([web.json_response(body), web.json_response(body)])
    with httpx.Client(transport=EZThrottleTransport(**FAST)) as client, requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(**FAST))
        bodies = [client.post(destination.url, content=b"x").json(), session.post(destination.url, data=b"x").json()]
    assert [body, body] == bodies


def test_copied_session_shares_the_rate_limit(destination: API) -> None:
    session = requests.Session()
    session.mount("http://", EZThrottleAdapter(rps=20))
    began = time.monotonic()
    for one in (session, copy.copy(session), copy.deepcopy(session), session, copy.deepcopy(session)):
        assert one.get(destination.url).status_code == 200
    assert time.monotonic() - began > 0.15


def test_unpickled_session_still_retries(destination: API) -> None:
    session = requests.Session()
    session.mount("http://", EZThrottleAdapter(**FAST))
    destination.responses.append(rate_limited("0.01"))
    assert pickle.loads(pickle.dumps(session)).get(destination.url).status_code == 200


def test_upload_is_resent_in_full_after_429(destination: API) -> None:
    with httpx.Client(transport=EZThrottleTransport(**FAST)) as client:
        destination.responses.append(rate_limited("0.01"))
        form = {"file": ("a.txt", io.BytesIO(b"abc" * 1000))}
        assert client.post(destination.url, files=form).status_code == 200
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(**FAST))
        destination.responses.append(rate_limited("0.01"))
        assert session.post(destination.url, data=io.BytesIO(b"abc" * 1000)).status_code == 200
    sent = [len(call.body) for call in destination.calls]
    assert sent[0] == sent[1] > 3000
    assert sent[2:] == [3000, 3000]


def test_http_proxy_and_no_proxy_variables_are_honoured(
    destination: API, closed_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", destination.url)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with httpx.Client(transport=EZThrottleTransport(**FAST)) as client:
        assert client.get(closed_url.replace("127.0.0.1", "localhost")).status_code == 200
        assert client.get(f"{destination.url}/past").status_code == 200
    assert ["localhost", "127.0.0.1"] == [call.headers["Host"].partition(":")[0] for call in destination.calls]


async def streamed(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse()
    await response.prepare(request)
    await response.write(b"a")
    return response


def test_open_stream_holds_its_slot_against_other_threads(destination: API) -> None:
    destination.always = streamed
    options = {"rps": 10_000, "destinations": {"127.0.0.1": {"max_concurrent": 1}}}
    with httpx.Client(transport=EZThrottleTransport(**options)) as client, client.stream("GET", destination.url):
        errors: list[type[Exception]] = []

        def call() -> None:
            try:
                client.get(destination.url, timeout=httpx.Timeout(5, pool=1.3))
            except httpx.PoolTimeout as error:
                errors.append(type(error))

        other = threading.Thread(target=call)
        other.start()
        other.join()
    assert [httpx.PoolTimeout] == errors


def test_short_wait_is_not_logged(destination: API, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    destination.responses.append(rate_limited("0.01"))
    with httpx.Client(transport=EZThrottleTransport(**FAST)) as client:
        client.get(destination.url)
    assert not caplog.text
