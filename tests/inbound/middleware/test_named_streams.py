"""``max_streams`` holds for the customer that the app names, also with keys and addresses that are new."""

import asyncio
from types import SimpleNamespace

import pytest
from fastapi import Depends, FastAPI, Request
from starlette.authentication import AuthCredentials, AuthenticationBackend
from starlette.middleware.authentication import AuthenticationMiddleware

from ezthrottle_provider import ASGIFairQueue, Provider, set_customer
from starlette_ezthrottle import policy
from testsupport.inbound.asgi_calls import Exchange, Handshake, hello, turns


def name(request: Request):
    set_customer(request, request.headers["x-api-key"].partition(" ")[0])


async def name_in_loop(request: Request):
    name(request)


def app_of(kind, provider, end):
    async def bare(scope, receive, send):
        name(Request(scope))
        await end.wait()
        await hello(scope, receive, send)

    if kind == "route":
        provider.update(routes=[{"path": "/", "hold": "none"}])
        return ASGIFairQueue(bare, provider=provider)

    app = FastAPI()
    app.add_middleware(ASGIFairQueue, provider=provider)
    dependencies = [Depends(name_in_loop), Depends(policy(hold="first-byte"))]

    @app.get("/", dependencies=dependencies if kind == "policy after the name" else dependencies[::-1])
    async def stream():
        await end.wait()

    return app


class UserByKey(AuthenticationBackend):
    async def authenticate(self, connection):
        name = connection.headers["x-api-key"].partition(" ")[0]
        return AuthCredentials(), SimpleNamespace(identity=name, is_authenticated=True)


def app_with_users(kind, provider, end):
    app = FastAPI()
    adds = [
        lambda: app.add_middleware(AuthenticationMiddleware, backend=UserByKey()),
        lambda: app.add_middleware(ASGIFairQueue, provider=provider),
    ]
    for add in adds[::-1] if "before the queue" in kind else adds:
        add()

    if "route" in kind:
        provider.update(routes=[{"path": "/", "hold": "none"}])

    @app.get("/", dependencies=[Depends(policy(hold="first-byte"))] if "policy" in kind else [])
    async def stream():
        await end.wait()

    return app


async def statuses_of(app, end, keys):
    exchanges = [Exchange("/", key=key, client=(f"192.0.2.{number}", 1)) for number, key in enumerate(keys)]
    tasks = []
    for exchange in exchanges:
        tasks.append(exchange.start(app))
        await turns(50)
    end.set()
    await asyncio.gather(*tasks)
    return [exchange.status for exchange in exchanges]


@pytest.mark.parametrize("kind", ["route", "policy after the name", "policy before the name"])
@pytest.mark.parametrize(("enforce", "third"), [(True, 429), (False, 200)])
async def test_new_keys_of_one_customer_share_its_streams(kind, enforce, third):
    provider, end = Provider(max_streams=2, enforce=enforce), asyncio.Event()
    keys = [b"acme 1", b"acme 2", b"acme 3", b"ben 1"]
    assert [200, 200, third, 200] == await statuses_of(app_of(kind, provider, end), end, keys)
    assert 0 == provider.runtime.streams.total()


@pytest.mark.parametrize("kind", ["route", "policy", "route, before the queue", "policy, before the queue"])
@pytest.mark.parametrize(("enforce", "third"), [(True, 429), (False, 200)])
async def test_new_logins_of_one_user_share_its_streams(kind, enforce, third):
    provider, end = Provider(max_streams=2, enforce=enforce), asyncio.Event()
    keys = [b"ada 1", b"ada 2", b"ada 3", b"ben 1"]
    assert [200, 200, third, 200] == await statuses_of(app_with_users(kind, provider, end), end, keys)
    assert 0 == provider.runtime.streams.total()


@pytest.mark.parametrize(("names_after_accept", "open_ones"), [(False, 1), (True, 2)])
async def test_a_websocket_is_rejected_only_before_it_is_open(names_after_accept, open_ones):
    async def app(scope, receive, send):
        if not names_after_accept:
            set_customer(scope, "acme")
        await send({"type": "websocket.accept"})
        set_customer(scope, "acme")
        await end.wait()

    end = asyncio.Event()
    queue = ASGIFairQueue(app, max_streams=1)
    streams = queue.provider.runtime.streams
    tasks = [Handshake(key=b"key %d" % number, client=(f"192.0.2.{number}", 1)).start(queue) for number in range(2)]
    await turns(50)
    assert (open_ones, open_ones) == (streams.of("id:acme"), streams.total())

    end.set()
    await asyncio.gather(*tasks)
    assert 0 == streams.total()
