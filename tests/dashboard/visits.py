"""Requests to a dashboard, without a server."""

from typing import Any

from ezthrottle_provider.dashboard.app import Page, PageResponse
from ezthrottle_provider.dashboard.auth import PageRequest
from testsupport.dashboard.serving import LOGGED_IN

HOSTILE = "\"><script>alert(1)</script>'&\n\u202e\ud800"


def visit_with_token(page: Page, path: str = "/", **more: Any) -> PageResponse:
    headers = {**LOGGED_IN, **more.pop("headers", {})}
    return visit(page, path, headers=headers, **more)


def visit(page: Page, path: str = "/", *, method: str = "GET", client: str = "127.0.0.1", **more: Any) -> PageResponse:
    headers = {"host": "127.0.0.1:8000", **more.pop("headers", {})}
    return page.respond(PageRequest(method=method, path=path, client=client, headers=headers, **more))
