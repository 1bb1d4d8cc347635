"""The same two routes in each framework, configured as a ``Setup`` says."""

import asyncio
from contextlib import closing, contextmanager

import fastapi
import flask
from django.http import HttpResponse
from django.urls import path
from fastapi.testclient import TestClient

import starlette_ezthrottle
from django_ezthrottle import decorators
from ezthrottle_provider import Customer, Provider, set_customer, set_customer_async
from flask_ezthrottle import FairQueue
from testsupport.frameworks.django_project import serving

from .model import CUSTOMERS, LIMITED, OTHER, Outcome


class App:
    """The handlers and their config. ``serve`` adds a framework."""

    def __init__(self, setup):
        self.setup = setup
        self.runs = 0
        self.during_work = lambda: None
        self.provider = None
        self._get = None

    def customer(self, key):
        name = key.partition(".")[0]
        if self.setup.place == "customer in the code":
            return Customer(name, tier="free", quota=self.setup.quota["quota"])
        return Customer(name, tier="free")

    def handle(self, request):
        if self.setup.identity == "set_customer":
            set_customer(request, self.customer(request.headers["x-api-key"]))
        return self._work(request)

    async def handle_async(self, request):
        if self.setup.identity == "set_customer":
            await set_customer_async(request, self.customer(request.headers["x-api-key"]))
        return self._work(request)

    def _work(self, request):
        self.runs += 1
        self.during_work()
        return int(request.headers["x-status"])

    @contextmanager
    def serve(self, **options):
        name, _, style = self.setup.framework.partition(" ")
        start = {"fastapi": _fastapi, "django": _django, "flask": _flask}[name]
        with start(self, {**self._config(), **options}, is_async=bool(style)) as (self.provider, self._get):
            yield self

    def script(self, **options):
        """Return a provider with the app's config that serves no request."""
        return closing(Provider(**{**self._config(), **options}))

    def send(self, request):
        runs_before = self.runs
        key = f"{request.customer}.{request.key_number}" if self.setup.has_names else request.customer
        response = self._get(request.path, headers={"x-api-key": key, "x-status": str(request.status)})
        remaining = response.headers.get("x-ratelimit-remaining")
        return Outcome(
            has_run=self.runs > runs_before,
            status=response.status_code,
            remaining=None if remaining is None else int(remaining),
            has_retry_after="retry-after" in response.headers,
        )

    def _config(self):
        setup = self.setup
        tier = {"shared_queue": setup.shared_queue}
        tier_name = {"trust_keys": "default", "address": "unverified"}.get(setup.identity, "free")
        config = {
            "tiers": {tier_name: tier},
            "headers": ["x-ratelimit"],
            "max_concurrent": None,
            "trust_keys": setup.identity == "trust_keys",
            "resolve": self.customer if setup.identity == "resolve" else None,
        }
        match setup.place:
            case "tier":
                tier |= setup.quota
            case "customer in the code":
                tier |= {"quota": "100/hour", "strategy": setup.strategy}
            case "customer in the config":
                config["customers"] = {name: {"tier": tier_name, **setup.quota} for name in CUSTOMERS}
            case "route":
                config["routes"] = [{"path": LIMITED, **setup.quota}, {"path": "/api/*", "cost": 2}]
            case "another route":
                config["routes"] = [{"path": "/api/unused", **setup.quota}, {"path": "/api/*", "cost": 2}]
        return config

    def has_policy(self, route):
        return self.setup.place == "view" and route == LIMITED


@contextmanager
def _fastapi(app, config, *, is_async):
    def view(request: fastapi.Request):
        return fastapi.Response(status_code=app.handle(request))

    async def async_view(request: fastapi.Request):
        return fastapi.Response(status_code=await app.handle_async(request))

    api = fastapi.FastAPI()
    for route in (LIMITED, OTHER):
        dependencies = []
        if app.has_policy(route):
            dependencies.append(fastapi.Depends(starlette_ezthrottle.policy(**app.setup.quota)))
        api.add_api_route(route, async_view if is_async else view, dependencies=dependencies)

    with closing(Provider(**config)) as provider:
        api.add_middleware(starlette_ezthrottle.FairQueueMiddleware, provider=provider)
        with TestClient(api) as client:
            yield provider, client.get


@contextmanager
def _django(app, config, *, is_async):
    def pattern_for(route):
        def sync_view(request):
            return HttpResponse(status=app.handle(request))

        async def async_view(request):
            return HttpResponse(status=await app.handle_async(request))

        view = async_view if is_async else sync_view
        if app.has_policy(route):
            view = decorators.policy(**app.setup.quota)(view)
        return path(route.removeprefix("/"), view)

    with serving(pattern_for(LIMITED), pattern_for(OTHER), **config) as site, asyncio.Runner() as runner:

        def get_async(route, headers):
            return runner.run(site.async_client.get(route, headers=headers))

        yield site.provider, get_async if is_async else site.client.get


@contextmanager
def _flask(app, config, *, is_async):
    site = flask.Flask(__name__)
    queue = FairQueue(site, **config)
    for route in (LIMITED, OTHER):

        def view():
            return "", app.handle(flask.request)

        if app.has_policy(route):
            view = queue.policy(**app.setup.quota)(view)
        site.add_url_rule(route, route, view)

    def get(route, headers):
        return site.test_client().get(route, headers=headers, buffered=True)

    with closing(queue.provider_of(site)) as provider:
        yield provider, get
