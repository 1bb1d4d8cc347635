"""The names of routes: what is masked, and what a configured pattern contributes."""

import base64
import random
import uuid

import pytest

from ezthrottle_provider.config import Route
from ezthrottle_provider.inbound.routes import PolicyTable

pytestmark = pytest.mark.unit

PLAIN = PolicyTable((), ())


@pytest.mark.parametrize(
    "path",
    ["/", "/api/v1/documents/summarize/", "/oauth2/2fa", "/v1beta1/m:generateContent", "/v2.1/s3/txt2img", "/a-b.json"],
)
def test_words_are_kept(path):
    assert f"GET {path}" == PLAIN["GET", path].route


@pytest.mark.parametrize("segment", ["7", "7.json", "user42", "cus_9sK2", "2025-01-31", "anna@example.com", "a" * 30])
def test_ids_are_masked(segment):
    assert "GET /v1/a/b/*/c" == PLAIN["GET", f"/v1/a/b/{segment}/c"].route


@pytest.mark.parametrize("character", ["\x1b", "\x7f", "\x80", "\x85", "\x9b", "\u2028", "\u202e", "\udcff"])
def test_segments_with_control_characters_are_masked(character):
    assert "GET /*/a/*" == PLAIN["GET", f"/p{character}/a/b{character}c", f"/p{character}"].route


def test_random_tokens_are_masked():
    seeded = random.Random(1)
    for _ in range(2_000):
        data = seeded.randbytes(16)
        for token in (data.hex(), uuid.UUID(bytes=data), base64.urlsafe_b64encode(data + data[:2]).decode()):
            assert "GET /reset/*" == PLAIN["GET", f"/reset/{token}"].route


def test_names_are_short_and_made_up_methods_are_one():
    assert "OTHER " + "/a" * 8 == PLAIN["SCAN", "/a" * 5_000].route


@pytest.mark.parametrize(
    ("pattern", "path", "template", "name"),
    [
        ("/api/*", "/api/v1/orders/7", "", "/api/v1/orders/*"),
        ("*", "/a/7", "", "/a/*"),
        ("/users/{name}", "/users/anna", "", "/users/{name}"),
        ("/users/{name}/*", "/users/anna/posts", "", "/users/{name}/posts"),
        ("/api/*", "/api/anna", "/api/{name}", "/api/{name}"),
        ("/reports/annual", "/reports/annual", "/reports/<kind>", "/reports/annual"),
        ("/files/big/*", "/files/big/a", "/files/{rest:path}", "/files/big/*"),
        ("/other", "/files/a/b", "/files/{rest:path}", "/files/{rest:path}"),
        ("/chat/*", "/chat/a", "/{rest:path}", "/chat/a"),
        ("/other", "/api/v2/orders/7", "/api/v2/<path:rest>", "/api/v2/orders/*"),
        ("/other", "/bot/1:AAHdqTcvCH1vGWJx", "/bot/1:AAHdqTcvCH1vGWJx", "/bot/*"),
    ],
)
@pytest.mark.parametrize("prefix", ["", "/shop"])
def test_name_combines_template_and_configured_pattern(prefix, pattern, path, template, name):
    policies = PolicyTable([Route(path=pattern)], ())
    assert f"GET {prefix}{name}" == policies["GET", prefix + path, prefix, template].route
