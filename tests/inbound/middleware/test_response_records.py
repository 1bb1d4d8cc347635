"""The middleware tells the scheduler when a response began, and whether it was an error."""

import pytest
from werkzeug.test import Client

from ezthrottle_provider import ASGIFairQueue, Provider, WSGIFairQueue
from ezthrottle_provider.scheduling.protection.rules import protection_of
from ezthrottle_provider.testing import FakeClock
from testsupport.inbound.asgi_calls import Exchange

STATUSES = pytest.mark.parametrize(("status", "has_failed"), [(200, False), (404, False), (429, True), (503, True)])


def record_of(provider):
    pool = provider.runtime.gate.scheduler.pools["default"]
    pool.charge_pending()
    [(_, _, began_at, ended_at, (headers_s, first_byte_s, has_failed))] = protection_of(pool).just_ended
    return headers_s, first_byte_s, ended_at - began_at, has_failed


def provider_without_ticks(clock):
    provider = Provider(clock=clock)
    provider.runtime.long_requests.on_tick = lambda now, config: None  # it would take the records away
    return provider


@STATUSES
async def test_an_asgi_stream(status, has_failed):
    clock = FakeClock()

    async def app(scope, receive, send):
        clock.advance(1)
        await send({"type": "http.response.start", "status": status})
        for body in (b"", b"first", b"second"):
            clock.advance(1)
            await send({"type": "http.response.body", "body": body, "more_body": True})
        await send({"type": "http.response.body"})

    provider = provider_without_ticks(clock)
    await Exchange().through(ASGIFairQueue(app, provider=provider))
    assert (1, 3, 4, has_failed) == record_of(provider)


@STATUSES
def test_a_wsgi_stream(status, has_failed):
    clock = FakeClock()

    def chunks():
        for body in (b"", b"first", b"second"):
            clock.advance(1)
            yield body

    def app(environ, start_response):
        clock.advance(1)
        start_response(f"{status} Any", [])
        return chunks()

    provider = provider_without_ticks(clock)
    Client(WSGIFairQueue(app, provider=provider)).get("/", buffered=True)
    assert (1, 3, 4, has_failed) == record_of(provider)


async def test_an_exception_is_an_error():
    async def app(scope, receive, send):
        raise LookupError

    provider = provider_without_ticks(FakeClock())
    with pytest.raises(LookupError):
        await Exchange().through(ASGIFairQueue(app, provider=provider))
    assert record_of(provider)[-1]
