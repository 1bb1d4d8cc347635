"""The private attributes of other libraries that the transports read, and the fallback if one is missing.

The hooks of the address guard are tested in ``test_client_options``.
"""

import io
from types import SimpleNamespace
from typing import Any

import httpx
import httpx2
import pytest
from urllib3 import Timeout

from ezthrottle_provider.httpx import EZThrottleTransport, _source_of
from ezthrottle_provider.outbound.rules.retry.client_retries import rewinder
from ezthrottle_provider.requests import _split_timeout

pytestmark = pytest.mark.unit
each_httpx = pytest.mark.parametrize("library", [httpx, httpx2])

URL = "http://127.0.0.1/"


@each_httpx
def test_httpx_body_is_read_from_content_or_counts_as_empty(library: Any) -> None:
    request = library.Request("POST", URL, content=b"abc")
    with EZThrottleTransport() as transport:
        assert b"abc" == transport._new_turn(request)._call.body

        del request._content
        assert b"" == transport._new_turn(request)._call.body


@each_httpx
def test_httpx_upload_is_rewound_through_its_stream_or_sent_once(library: Any) -> None:
    file = io.BytesIO(b"abc")
    request = library.Request("POST", URL, content=file)
    assert file is _source_of(request)

    del request.stream._stream
    assert rewinder(_source_of(request)) is None


@each_httpx
def test_httpx_form_is_resent_by_its_fields_or_sent_once(library: Any) -> None:
    request = library.Request("POST", URL, files={"file": io.BytesIO(b"abc")})
    assert rewinder(_source_of(request)) is not None

    del request.stream.fields
    assert rewinder(_source_of(request)) is None


def test_file_shaped_like_aiofiles_is_rewound_or_sent_once() -> None:
    async def seek(offset: int) -> None: ...

    assert rewinder(SimpleNamespace(seek=seek, _file=io.BytesIO(b"abc"))) is not None
    assert rewinder(SimpleNamespace(seek=seek)) is None


def test_urllib3_read_timeout_falls_back_to_the_public_property(monkeypatch: pytest.MonkeyPatch) -> None:
    timeout = Timeout(connect=1, read=2)
    monkeypatch.setattr(Timeout, "read_timeout", 3)
    assert [1, 2] == _split_timeout(timeout)

    del timeout._read
    assert [1, 3] == _split_timeout(timeout)
