"""A retry sends the same data, or is not made."""

from __future__ import annotations

import io
import itertools
import json
import os
import tempfile
from base64 import b64encode
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import aiohttp
import anyio
import httpx
import pytest
import redis
import requests
from aiohttp import web
from django.core.files import File
from django.db.models.fields.files import FieldFile
from django.http import HttpRequest
from django.utils.functional import SimpleLazyObject
from flask import Flask
from flask import request as flask_request
from starlette.datastructures import UploadFile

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


def post(url, file):
    return requests.post(url, data=file, timeout=20)


def post_form(url, file):
    return requests.post(url, files={"file": ("name", file)}, timeout=20)


def post_base64(url, file):
    return requests.post(url, json={"name": str(file), "data": b64encode(file.read()).decode()}, timeout=20)


def post_by_urllib(url, file):
    urlopen(Request(url, file, {"Content-Length": "5000"}), timeout=20).close()


def post_bytes(url, file):
    return post(url, file.read())


@dataclass
class Uploader:
    url: str
    file: object

    def send(self):
        return post(self.url, self.file)

    def send_form(self):
        return post_form(self.url, self.file)

    def send_bytes(self):
        return post(self.url, self.file.read())

    def send_by_httpx(self):
        return httpx.post(self.url, content=self.file)

    def send_by_urllib(self):
        return post_by_urllib(self.url, self.file)

    def send_other(self):
        return post(self.url, DATA)


def by_keyword_default(send, url, file):
    return lambda *, data=file: send(url, data)


def by_list(send, url, file):
    files = [{"file": file}]
    return lambda: send(url, files[0]["file"])


NAMED = {
    "closure": lambda send, url, file: lambda: send(url, file),
    "default": lambda send, url, file: lambda data=file: send(url, data),
    "keyword default": by_keyword_default,
    "argument": partial,
    "keyword": lambda send, url, file: partial(send, url, file=file),
    "list": by_list,
    "script": lambda send, url, file: eval("lambda: send(url, file)", {"send": send, "url": url, "file": file}),
}
FILES = [
    io.BytesIO,
    tempfile.TemporaryFile,
    tempfile.NamedTemporaryFile,
    tempfile.SpooledTemporaryFile,
    lambda: File(io.BytesIO(), "name"),
]


class Reader:
    def __init__(self):
        self.len = len(DATA)
        self.left = DATA

    def read(self, size=-1):
        data, self.left = self.left, b""
        return data


def outcome_of(call, function):
    try:
        return call(function)
    except HTTPError as error:
        error.close()
        return error


@pytest.mark.parametrize("way", NAMED)
@pytest.mark.parametrize("send", [post, post_form, post_bytes, post_by_urllib])
def test_a_named_file_is_sent_again_from_where_it_stood(way, send, api, call):
    api.responses.append(web.Response(status=429, headers={"Retry-After": "0"}))
    file = io.BytesIO(b"~~~" + DATA)
    file.seek(3)
    call(NAMED[way](send, api.url, file))
    assert [5000, 5000, 5000] == sizes(api)


@pytest.mark.parametrize("send", [post, post_base64])
@pytest.mark.parametrize("kind", FILES)
def test_each_kind_of_file_is_rewound(kind, send, api, call):
    with kind() as file:
        file.write(DATA)
        file.seek(0)
        call(lambda: send(api.url, file))
    first, second = (len(request.body) for request in api.calls)
    assert 5000 <= first == second


def test_a_file_among_the_arguments_of_requests_is_rewound(api, call):
    call(partial(requests.post, api.url, files=[("file", ("name", File(io.BytesIO(DATA))))]))
    assert [5000, 5000] == sizes(api)


@pytest.mark.parametrize("method", ["send", "send_form", "send_bytes", "send_by_httpx", "send_by_urllib"])
def test_a_file_that_is_not_named_is_sent_once(method, api, call, caplog):
    uploader = Uploader(api.url, io.BytesIO(DATA))
    outcome_of(call, getattr(uploader, method))
    assert ([5000], 5000) == (sizes(api), uploader.file.tell())
    assert "Open the file inside the function" in caplog.text


def test_the_error_says_why_an_upload_is_not_repeated(api, call):
    error = outcome_of(call, Uploader(api.url, io.BytesIO(DATA)).send_by_urllib)
    assert "not among its function's arguments or variables. Open the file inside" in error.__notes__[0]


def test_control_a_file_that_is_not_named_and_goes_into_json_is_sent_empty(api, call):
    uploader = Uploader(api.url, io.BytesIO(DATA))
    call(lambda: requests.post(api.url, json=uploader.file.read().decode(), timeout=20))
    assert [5000, 0] == sizes(api)


def test_one_named_file_does_not_vouch_for_another(api, call):
    named, uploader = io.BytesIO(DATA), Uploader(api.url, io.BytesIO(DATA))
    call(lambda: requests.post(api.url, files={"one": named, "other": uploader.file}, timeout=20))
    assert [10_000] == sizes(api)


def test_an_upload_of_flask_is_sent_once(api, call):
    with Flask(__name__).test_request_context(method="POST", data={"file": (io.BytesIO(DATA), "name")}):
        assert 429 == call(lambda: post(api.url, flask_request.files["file"])).status_code
    assert [5000] == sizes(api)


@pytest.mark.parametrize("is_named", [True, False])
def test_a_file_field_of_django_is_sent_whole_or_once(is_named, api, call, tmp_path):
    (tmp_path / "name").write_bytes(DATA)
    storage = SimpleNamespace(open=lambda name, mode: File((tmp_path / name).open(mode)))
    document = SimpleNamespace(file=(field := FieldFile(None, SimpleNamespace(storage=storage), "name")))
    with closing(field):
        call((lambda: post_form(api.url, field)) if is_named else (lambda: post_form(api.url, document.file)))
    assert [5000] * (1 + is_named) == sizes(api)


def test_a_file_that_httpx_rewinds_is_sent_again(api, call):
    uploader = Uploader(api.url, io.BytesIO(DATA))
    call(lambda: httpx.post(api.url, files={"file": uploader.file}))
    assert [5000, 5000] == sizes(api)


def open_and_send(send, url, path):
    with open(path, "rb") as file:  # noqa: PTH123
        return send(url, file)


@pytest.mark.parametrize("send", [post, post_form, post_bytes, post_by_urllib])
@pytest.mark.parametrize("way", ["itself", "in a helper", "from bytes"])
def test_a_file_that_is_opened_inside_the_function_is_sent_again(way, send, api, call, tmp_path):
    (path := tmp_path / "file").write_bytes(DATA)
    functions = {
        "itself": partial(open_and_send, send, api.url, path),
        "in a helper": lambda: open_and_send(send, api.url, path),
        "from bytes": lambda: send(api.url, io.BytesIO(DATA)),
    }
    call(functions[way])
    assert [5000, 5000] == sizes(api)


def test_named_bytes_are_sent_again_as_a_file(api, call):
    call(partial(post_form, api.url, DATA))
    assert [5000, 5000] == sizes(api)


@pytest.mark.parametrize("way", [NAMED["closure"], lambda _, url, file: Uploader(url, file).send], ids=["named", "not"])
@pytest.mark.parametrize(
    "stream",
    [lambda: (part for part in [DATA]), lambda: iter([DATA]), lambda: map(bytes, [DATA]), Reader],
    ids=["generator", "iterator", "map", "reader"],
)
def test_what_cannot_be_rewound_is_sent_once(way, stream, api, call):
    assert 429 == call(way(post, api.url, stream())).status_code
    assert [5000] == sizes(api)


@pytest.fixture
def pipe():
    source, sink = os.pipe()
    os.write(sink, DATA)
    os.close(sink)
    with os.fdopen(source, "rb") as pipe:
        yield pipe


def test_a_pipe_is_sent_once(pipe, api, call):
    assert 429 == call(lambda: post(api.url, pipe.read())).status_code


def test_a_pipe_that_a_helper_reads_fails_before_it_is_sent_empty(pipe, api, call):
    with pytest.raises(OSError, match="Open the file inside the function"):
        call(lambda: post_base64(api.url, pipe))
    assert 1 == len(api.calls)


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


@pytest.mark.parametrize("is_named", [True, False])
async def test_aiohttp_sends_a_file_whole_or_once(is_named, api):
    uploader = Uploader(api.url, (file := io.BytesIO(DATA)))
    async with aiohttp.ClientSession() as session:
        named, other = (lambda: session.post(api.url, data=file)), (lambda: session.post(api.url, data=uploader.file))
        (await Throttle(rps=1_000).call_async(api.url, named if is_named else other)).close()
    assert [5000] * (1 + is_named) == sizes(api)


@pytest.mark.parametrize("where", ["params", "json", "files"])
def test_a_file_that_the_app_reads_meanwhile_stays_where_it_is(where, api, call, tmp_path):
    (tmp_path / "file").write_bytes(DATA)
    with (tmp_path / "file").open("rb") as source:
        read_on = SimpleNamespace(hook=lambda *_, **__: source.read(1000) and None)

        def send():
            part = {source.name: str(os.fstat(source.fileno()).st_size)}
            return requests.put(api.url, hooks={"response": read_on.hook}, timeout=20, **{where: part})

        assert (200, 2000) == (call(send).status_code, source.tell())


def test_a_call_for_each_line_of_a_file_is_retried(api, call, tmp_path):
    (tmp_path / "file").write_text("one\ntwo\n")
    with (tmp_path / "file").open() as source:
        for line in source:
            call(lambda line=line: requests.post(api.url, json=[source.name, line], timeout=20))
    assert ["one\n", "one\n", "two\n"] == [json.loads(request.body)[1] for request in api.calls]


def test_a_named_file_that_has_not_moved_does_not_prevent_a_retry(api, call):
    source = io.BytesIO(DATA)
    source.read(1000)
    call(lambda: urlopen(Request(api.url, str(source.closed).encode()), timeout=20).close())
    assert (2, 1000) == (len(api.calls), source.tell())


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


@pytest.mark.parametrize(
    "create",
    [
        partial(object.__new__, HttpRequest),
        redis.Redis,
        Mock,
        lambda: SimpleLazyObject(lambda: 1 / 0),
        lambda: SimpleNamespace(file=Reader()),
    ],
    ids=["Django's request", "Redis", "mock", "lazy proxy", "holder of a stream"],
)
def test_a_call_that_uploads_nothing_is_retried(create, api, call):
    used = create()
    assert 200 == call(lambda: requests.post(api.url, json={"id": id(used)}, timeout=20)).status_code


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
