"""A retry sends the same data, or is not made."""

import io
import time
from functools import partial
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import aiohttp
import anyio
import httpx
import pytest
import requests
import urllib3
from aiohttp import web

from ezthrottle_provider import Throttle
from ezthrottle_provider.aiohttp import EZThrottleMiddleware
from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.requests import EZThrottleAdapter

pytestmark = pytest.mark.usefixtures("short_backoff")

DATA = b"~" * 5000


@pytest.fixture
def api(destination):
    destination.responses.append(web.Response(status=429, headers={"Retry-After": "0"}))
    return destination


@pytest.fixture
def call(api):
    return partial(Throttle(rps=1_000, max_wait=10).call, api.url)


def sizes(api):
    return [request.body.count(b"~") for request in api.calls]


def status_of(call, function, **options):
    try:
        result = call(function, **options)
    except HTTPError as error:
        result = error
    result.close()
    return getattr(result, "status_code", None) or result.status


UPLOADS = {
    "file": lambda url, file: requests.post(url, data=file, timeout=20),
    "form": lambda url, file: requests.post(url, files={"file": ("name", file)}, timeout=20),
    "JSON": lambda url, file: requests.post(url, json={"text": file.read().decode()}, timeout=20),
    "generator": lambda url, file: requests.put(url, data=iter(file), timeout=20),
    "GET with a body": lambda url, file: requests.get(url, data=file, timeout=20),
    "GET in chunks": lambda url, file: httpx.request("GET", url, content=iter(file)),
    "httpx": lambda url, file: httpx.post(url, content=file),
    "urllib": lambda url, file: urlopen(Request(url, file.read()), timeout=20),
    "urllib3": lambda url, file: urllib3.request("POST", url, body=file.read(), retries=False),
}


@pytest.mark.parametrize("way", UPLOADS)
def test_an_upload_is_sent_once(way, api, call, caplog):
    file = io.BytesIO(DATA)
    assert 429 == status_of(call, lambda: UPLOADS[way](api.url, file))
    assert [5000] == sizes(api)
    assert "repeatable=True" in caplog.text


@pytest.mark.parametrize("way", UPLOADS)
def test_a_repeatable_function_sends_its_upload_again(way, api, call):
    assert 200 == status_of(call, lambda: UPLOADS[way](api.url, io.BytesIO(DATA)), repeatable=True)
    assert [5000, 5000] == sizes(api)


def test_control_a_function_that_is_wrongly_called_repeatable_sends_nothing(api, call):
    call(partial(UPLOADS["JSON"], api.url, io.BytesIO(DATA)), repeatable=True)
    assert [5000, 0] == sizes(api)


def test_the_error_names_the_argument(api, call):
    with pytest.raises(HTTPError, match="repeatable=True") as raised:
        call(partial(UPLOADS["urllib"], api.url, io.BytesIO(DATA)))
    raised.value.close()


@pytest.mark.parametrize(
    "get",
    [httpx.get, requests.get, requests.head, lambda url: httpx.get(url).raise_for_status()],
    ids=["httpx", "requests", "HEAD", "raised"],
)
def test_a_plain_get_is_repeated(get, api, call):
    assert 200 == status_of(call, partial(get, api.url))


@pytest.mark.parametrize(("options", "status"), [({}, 429), ({"method": "get"}, 200)])
def test_a_client_that_does_not_show_its_request_needs_the_method(options, status, api, call):
    assert status == status_of(call, partial(urlopen, api.url), **options)


@pytest.mark.parametrize("send", [requests.post, requests.delete])
def test_the_request_that_was_sent_counts_and_not_the_declared_method(send, api, call):
    assert 429 == status_of(call, partial(send, api.url), method="GET")


@pytest.mark.parametrize("post", [requests.post, partial(httpx.post, follow_redirects=True)], ids=["requests", "httpx"])
def test_a_post_that_was_redirected_to_a_get_is_not_repeated(post, api, call):
    api.responses.insert(0, web.Response(status=303, headers={"Location": "/receipt"}))
    assert 429 == status_of(call, partial(post, api.url))
    assert 2 == len(api.calls)


@pytest.mark.parametrize(
    ("method", "is_redirected", "status"), [("GET", False, 200), ("GET", True, 200), ("POST", True, 429)]
)
async def test_aiohttp_shows_its_requests(method, is_redirected, status, api):
    if is_redirected:
        api.responses.insert(0, web.Response(status=303, headers={"Location": "/receipt"}))
    async with aiohttp.ClientSession() as session:
        response = await Throttle(rps=1_000).call_async(api.url, lambda: session.request(method, api.url))
        response.close()
    assert status == response.status


@pytest.mark.parametrize(
    ("default", "own", "status"), [(True, None, 200), (True, False, 429), (False, True, 200), (False, None, 429)]
)
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_call_overrides_its_throttle(default, own, status, is_wrapped, api):
    throttle = Throttle(rps=1_000, repeatable=default)
    post = partial(httpx.post, api.url)
    if is_wrapped:
        response = throttle.wrap(api.url, repeatable=own)(post)()
    else:
        response = throttle.call(api.url, post, repeatable=own)
    assert status == response.status_code


def test_repeatable_must_be_a_boolean(api, call):
    with pytest.raises(TypeError, match="repeatable must be True or False, not str"):
        call(partial(httpx.post, api.url), repeatable="false")


def test_the_cooldown_applies_to_the_next_call(destination):
    destination.responses.append(web.Response(status=429, headers={"Retry-After": "1"}))
    throttle = Throttle(rps=1_000)
    post = partial(httpx.post, destination.url)
    started = time.monotonic()
    assert [429, 200] == [throttle.call(destination.url, post).status_code for _ in range(2)]
    assert time.monotonic() - started >= 1


def by_httpx(url, file, is_form):
    with httpx.Client(transport=EZThrottleTransport(rps=1_000)) as client:
        client.post(url, **{"files": {"file": file}} if is_form else {"content": file})


def by_requests(url, file, is_form):
    with requests.Session() as session:
        session.mount("http://", EZThrottleAdapter(rps=1_000))
        session.post(url, **{"files": {"file": file}} if is_form else {"data": file})


def by_aiohttp(url, file, is_form):
    async def send():
        async with aiohttp.ClientSession(middlewares=[EZThrottleMiddleware(rps=1_000)]) as session:
            (await session.post(url, data={"file": file} if is_form else file)).close()

    anyio.run(send)


class Unseekable(io.RawIOBase):
    def __init__(self, data):
        self.readinto = io.BytesIO(data).readinto

    def readable(self):
        return True


@pytest.mark.parametrize("send", [by_httpx, by_requests, by_aiohttp])
@pytest.mark.parametrize("is_form", [False, True])
@pytest.mark.parametrize("kind", ["memory", "disk", "unseekable"])
def test_a_transport_sends_the_same_data_or_none(send, is_form, kind, api, tmp_path):
    (tmp_path / "file").write_bytes(DATA)
    with (tmp_path / "file").open("rb") as disk:
        file = {"memory": io.BytesIO(DATA), "disk": disk, "unseekable": Unseekable(DATA)}[kind]
        # httpx announces the size of the whole file, wherever that stands.
        file.read(0 if send is by_httpx else 1000)
        send(api.url, file, is_form)
    first, *others = sizes(api)
    assert first >= 4000
    assert others in ([[], [first]] if kind == "unseekable" else [[first]])
