"""The judge of memory: one warm worker, and a new worker for each request, answer and bill a history alike.

``Oracle`` has the manual's rule, and knows only the requests and their statuses. The two runs may differ only at an
address that has used up its quota and has sent an invalid credential, because the bound on those is not exact.
"""

import asyncio
import random
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from types import SimpleNamespace
from typing import NamedTuple

from testsupport.frameworks.django_project import FAIR_QUEUE, serving  # first: it configures Django

# isort: split
import fastapi
import flask
import httpx
from django.http import HttpResponse
from django.urls import path
from django.utils.functional import SimpleLazyObject

from ezthrottle_provider import Customer, Provider, set_customer
from flask_ezthrottle import FairQueue
from starlette_ezthrottle import FairQueueMiddleware

NAMES = ("anna", "ben", "cleo", "dan")
ADDRESSES = ("192.0.2.1", "192.0.2.2")
HEADERS = {"key": ("x-api-key", ""), "token": ("authorization", "Bearer "), "session": ("cookie", "sessionid=")}
# What each kind of route answers to a caller that it does not know. GraphQL refuses in a 200.
UNKNOWN = {"private": 401, "graphql": 200, "optional": 200, "public": 200}
MAX_EXTRA = 2  # unsafe requests of an address that one route serves above a quota, for each kind of credential
MAX_FAILURES = 5  # the same on a route that checks credentials, as the manual says


class Route(NamedTuple):
    path: str
    method: str
    access: str
    quota: int | None


class Request(NamedTuple):
    route: Route
    address: str
    kind: str
    secret: str  # "": it has no credential
    owner: Customer | None  # at that moment


class World:
    """A drawn app, and its history."""

    current: World

    def __init__(self, seed, framework):
        chance = random.Random(seed)
        self.framework = framework
        self.quotas = {"default": chance.randint(3, 9), "pro": 30, "unverified": chance.choice([None, 2, 4, 7])}
        self.routes = [
            Route(f"/{name}", chance.choice(["GET", "POST"]), access, chance.choice([None, None, 3]))
            for name, access in zip("abcde", ["private", "public", *chance.choices(list(UNKNOWN), k=3)], strict=True)
        ]
        self.history = list(self._draw(chance))
        self.owner = None  # of the running request

    def _draw(self, chance):
        kinds = {name: chance.choice(list(HEADERS)) for name in NAMES}
        owners = {f"{name}-0": Customer(name) for name in NAMES}
        secrets = list(owners)
        is_hostile = chance.random() < 0.6
        for number in range(1, 60):
            secret = chance.choice(secrets)
            name = secret.partition("-")[0]
            event = chance.choices(["request", "anonymous", "guess", "revoke", "upgrade"], [30, 5, 3, 2, 1])[0]
            if event == "revoke":
                owner = next(one for one in owners.values() if one.id == name)
                owners.pop(secret, None)
                owners[f"{name}-{number}"] = owner
                secrets = [one for one in secrets if is_hostile or one != secret] + [f"{name}-{number}"]
            elif event == "upgrade":
                owners |= {key: Customer(name, tier="pro") for key, one in owners.items() if one.id == name}
            else:
                sent = {"request": secret, "anonymous": "", "guess": f"guess-{number}" * is_hostile}[event]
                yield Request(chance.choice(self.routes), chance.choice(ADDRESSES), kinds[name], sent, owners.get(sent))

    def config(self):
        tiers = {name: {"quota": f"{amount}/year"} for name, amount in self.quotas.items() if amount}
        routes = [{"path": route.path, "quota": f"{route.quota}/year"} for route in self.routes if route.quota]
        return {"tiers": tiers, "routes": routes}

    def has_user(self, request):
        return self.framework == "django" and request.kind == "session"

    def handle(self, request, route):
        """The framework finds its users itself, also for a view that does not ask."""
        if self.owner is None or route.access == "public":
            return UNKNOWN[route.access]
        if "sessionid" not in request.headers.get("cookie", "") or self.framework != "django":
            set_customer(request, self.owner)
        return 200


class Oracle:
    def __init__(self, world):
        self._world = world
        self._counts = Counter()
        self._extra = Counter()
        self._tainted = set()
        self.invoices = Counter()

    def is_in_doubt(self, request):
        has_room = self._has_room("ip:" + request.address, "unverified", request.route)
        is_invalid = bool(request.secret) and request.owner is None
        return not has_room and (is_invalid or request.address in self._tainted)

    def record(self, request, status):
        route = request.route
        account, tier = self._payer(request)
        is_named = tier != "unverified"
        has_room = self._has_room(account, tier, route)
        expected = 429 if not has_room else 200 if is_named else UNKNOWN[route.access]
        if status != expected and is_named:
            assert (429, True) == (status, self.is_in_doubt(request)), f"{status} for {request}"
        elif status != expected:
            # Its handler has run, to find out whether the credential is a customer's.
            assert (UNKNOWN[route.access], "POST", True) == (status, route.method, bool(request.secret)), request
            self._extra[request.address, request.kind, route] += status == 200
            most = MAX_EXTRA if route.access == "public" else MAX_FAILURES
            assert self._extra[request.address, request.kind, route] <= most, f"too many of {request}"

        if request.secret and request.owner is None:
            self._tainted.add(request.address)
        if status != 429:
            self._counts.update([account, (account, route)])
            self.invoices[account if is_named else "ip:*", tier] += 1

    def _payer(self, request):
        if request.owner is not None and self._world.has_user(request):
            return "user:" + request.owner.id, "default"
        if request.owner is not None and request.route.access != "public":
            return "id:" + request.owner.id, request.owner.tier or "default"
        return "ip:" + request.address, "unverified"

    def _has_room(self, account, tier, route):
        limits = [(account, self._world.quotas[tier]), ((account, route), route.quota)]
        return all(amount is None or self._counts[name] < amount for name, amount in limits)


@contextmanager
def fastapi_worker(world, options):
    def view_of(route):
        def view(request: fastapi.Request):
            return fastapi.Response(status_code=world.handle(request, route))

        return view

    async def send(route, address, headers):
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app, client=(address, 1))) as client:
            return (await client.request(route.method, "http://api" + route.path, headers=headers)).status_code

    with closing(Provider(**options)) as provider, asyncio.Runner() as runner:
        app = fastapi.FastAPI()
        app.add_middleware(FairQueueMiddleware, provider=provider)
        for route in world.routes:
            app.add_api_route(route.path, view_of(route), methods=[route.method])
        yield provider, lambda *request: runner.run(send(*request))


@contextmanager
def flask_worker(world, options):
    def send(route, address, headers):
        client = app.test_client(use_cookies=False)
        request = {"method": route.method, "headers": headers, "environ_base": {"REMOTE_ADDR": address}}
        return client.open(route.path, buffered=True, **request).status_code

    with closing(Provider(**options)) as provider:
        app = flask.Flask(__name__)
        FairQueue(app, provider=provider)
        for route in world.routes:
            view = lambda route=route: ("", world.handle(flask.request, route))  # noqa: E731
            app.add_url_rule(route.path, route.path, view, methods=[route.method])
        yield provider, send


def sessions(get_response):
    """Like Django's own middleware, this loads the user when it is first read."""

    def load(request):
        owner = World.current.owner if "sessionid" in request.COOKIES else None
        request._cached_user = SimpleNamespace(is_authenticated=owner is not None, pk=owner and owner.id)
        return request._cached_user

    def middleware(request):
        request.user = SimpleLazyObject(lambda: load(request))
        return get_response(request)

    return middleware


@contextmanager
def django_worker(world, options):
    def view(request, route):
        return HttpResponse(status=world.handle(request, route))

    def send(route, address, headers):
        return site.client.generic(route.method, route.path, headers=headers, REMOTE_ADDR=address).status_code

    patterns = [path(route.path[1:], view, {"route": route}) for route in world.routes]
    middleware = [f"{__name__}.sessions", FAIR_QUEUE]
    with serving(*patterns, middleware=middleware, trust_keys=False, **options) as site, closing(site.provider):
        yield site.provider, send


WORKERS = {"fastapi": fastapi_worker, "flask": flask_worker, "django": django_worker}


def live(world, options, *, is_warm):
    """Return each status, and whether it may differ from that of another run. Raises ``AssertionError``."""
    World.current = world
    oracle = Oracle(world)
    statuses = []
    with ExitStack() as worker:
        send = None
        for request in world.history:
            if send is None or not is_warm:
                worker.close()
                provider, send = worker.enter_context(WORKERS[world.framework](world, options | world.config()))
            name, prefix = HEADERS[request.kind]
            world.owner = request.owner
            status = send(request.route, request.address, {name: prefix + request.secret} if request.secret else {})
            statuses.append((status, oracle.is_in_doubt(request)))
            oracle.record(request, status)

        billed = Counter()
        for row in provider.report():
            billed[row.customer, row.tier] += row.requests
    assert oracle.invoices == billed
    return statuses


def judge(world, warm_options, cold_options):
    """Return how many statuses were compared: all up to the first difference that is allowed."""
    warm = live(world, warm_options, is_warm=True)
    cold = live(world, cold_options, is_warm=False)
    for position, ((status, is_in_doubt), (other, _)) in enumerate(zip(warm, cold, strict=True)):
        if status != other:
            assert is_in_doubt, f"warm {status}, cold {other}: {world.history[position]}"
            return position
    return len(warm)
