"""A retry sends the same data, or is not made."""

from __future__ import annotations

import io
import itertools
import os
import tempfile
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from urllib.request import Request, urlopen

import aiohttp
import anyio
import httpx
import pytest
import requests
from aiohttp import web
from starlette.datastructures import UploadFile

from ezthrottle_provider import Throttle
from ezthrottle_provider.aiohttp import EZThrottleMiddleware
from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.requests import EZThrottleAdapter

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


def post(url, data):
    return requests.post(url, data=data, timeout=20)


@dataclass(slots=True)
class Uploader:
    url: str
    file: object

    def send(self):
        return self._send()

    def _send(self):
        return post(self.url, self.file)

    def send_other(self):
        return post(self.url, DATA)

    __call__ = send


def by_global(url, file):
    return eval("lambda: post(url, file)", {"post": post, "url": url, "file": file})


def by_request(url, file):
    request = Request(url, file, {"Content-Length": "5000"})
    return lambda: urlopen(request).close()


def by_attribute(url, file):
    job = SimpleNamespace(parts=[SimpleNamespace(file=file)])
    return lambda: post(url, job.parts[0].file)


WAYS = {
    "closure": lambda url, file: lambda: post(url, file),
    "default": lambda url, file: lambda data=file: post(url, data),
    "partial": lambda url, file: partial(requests.post, url, files={"file": ("name", file)}),
    "method": lambda url, file: Uploader(url, file).send,
    "callable": Uploader,
    "attribute": by_attribute,
    "global": by_global,
    "request": by_request,
}


class Reader:
    def __init__(self):
        self.len = len(DATA)
        self.left = DATA

    def read(self, size=-1):
        data, self.left = self.left, b""
        return data


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("kind", [io.BytesIO, tempfile.TemporaryFile, tempfile.NamedTemporaryFile])
def test_a_file_is_sent_again_from_where_it_stood(way, kind, api, call):
    with kind() as file:
        file.write(b"~~~" + DATA)
        file.seek(3)
        call(WAYS[way](api.url, file))
    assert [5000, 5000] == sizes(api)


def test_control_a_file_that_cannot_be_seen_is_sent_empty(api, call):
    class Settings:
        file = io.BytesIO(DATA)

    call(lambda: post(api.url, Settings.file))
    assert [5000, 0] == sizes(api)


@pytest.mark.parametrize("way", ["closure", "method", "attribute"])
@pytest.mark.parametrize(
    "stream",
    [lambda: (part for part in [DATA]), lambda: iter([DATA]), lambda: map(bytes, [DATA]), Reader],
    ids=["generator", "iterator", "map", "reader"],
)
def test_what_cannot_be_rewound_is_sent_once(way, stream, api, call):
    assert 429 == call(WAYS[way](api.url, stream())).status_code
    assert [5000] == sizes(api)


def test_a_pipe_is_sent_once(api, call):
    source, sink = os.pipe()
    os.write(sink, DATA)
    os.close(sink)
    with os.fdopen(source, "rb") as pipe:
        assert 429 == call(lambda: post(api.url, pipe.read())).status_code


def test_a_file_that_the_function_has_closed_is_sent_once(api, call):
    def send(file):
        with file:
            return post(api.url, file)

    assert 429 == call(partial(send, io.BytesIO(DATA))).status_code


@pytest.mark.parametrize("wrap_file", [UploadFile, anyio.wrap_file])
async def test_an_async_file_is_rewound(wrap_file, api):
    @Throttle(rps=1_000).wrap(api.url)
    async def upload(file):
        async with aiohttp.ClientSession() as session, session.post(api.url, data=await file.read()) as response:
            return response

    await upload(wrap_file(io.BytesIO(DATA)))
    assert [5000, 5000] == sizes(api)


def test_streams_that_are_not_sent_neither_move_nor_prevent_a_retry(api, call):
    log = io.StringIO()
    ids = itertools.count()
    rows = (row for row in "abc")
    next(rows)
    uploader = Uploader(api.url, rows)

    def send():
        log.write(str(next(ids)))
        return uploader.send_other()

    assert (200, "01") == (call(send).status_code, log.getvalue())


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
