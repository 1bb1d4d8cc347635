"""Redirects and links lead through the gateway, also behind a proxy that ends TLS."""

import pytest
from aiohttp import web

from .harness import GatewayHarness


@pytest.mark.parametrize(
    ("preserves_host", "url", "location", "link"),
    [
        (True, "https://{}/a", "https://shop/a", "https://shop/a"),
        (False, "https://{}/a", "/a", "https://shop/a"),
        (False, "http://{}?a", "/?a", "https://shop?a"),
        (False, "//{}//a", "/a", "https://shop//a"),
        (False, "https://other/a", "https://other/a", "https://other/a"),
    ],
)
async def test_a_url_names_the_host_that_the_client_uses(
    harness: GatewayHarness, preserves_host, url, location, link
) -> None:
    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        own = url.format(request.host)
        return web.Response(headers={"location": own, "content-location": own, "link": f"<{own}>"})

    upstream = await harness.upstream(handler)
    gateway = await harness.gateway(
        upstream.url, config={"trusted_proxies": ["127.0.0.1"]}, preserves_host=preserves_host
    )
    async with gateway.client.get("/", headers={"host": "shop", "x-forwarded-proto": "https"}) as response:
        seen = [response.headers[name] for name in ("location", "content-location", "link")]
    assert [location, location, f"<{link}>"] == seen
