"""Calls with ``nested_headers``: each counts for the customer of the request that made it, whatever sends it."""

import time

import pytest

from ezthrottle_provider import Customer, WSGIFairQueue, nested_headers
from ezthrottle_provider.inbound.identity.nested_calls import NestedCallSigner
from ezthrottle_provider.scheduling.callers import Caller, Limits
from tests.inbound.attack.services import Service
from testsupport.helpers import soon
from testsupport.inbound.asgi_calls import Exchange, Handshake, Latch, hello, turns

pytestmark = pytest.mark.unit

SECRET = "the secret of all processes"
OWN_ADDRESS = ("127.0.0.1", 1)  # the client of a nested call


def customer_of(key):
    return {"anna": Customer("anna", tier="pro", weight=3.0), "ben": Customer("ben")}.get(key)


class Api(Service):
    """An API with enough slots, in which each path but ``/held`` responds immediately."""

    def __init__(self, **options):
        self.held = Latch()
        self.costs = {}
        self.sent = []  # what each handler would send with its calls
        options = {"max_concurrent": 8, "secret": SECRET, "resolve": customer_of, **options}
        super().__init__(self._respond, **options)

    async def _respond(self, scope, receive, send):
        self.sent.append(marked(scope))
        scope["ezthrottle.cost"] = self.costs
        await (self.held if scope["path"] == "/held" else hello)(scope, receive, send)

    async def markers(self, **outer):
        """Return the headers that the handler of a request sends with its nested calls."""
        assert 200 == (await self.get(**outer)).status
        return self.sent[-1]

    def customers(self):
        return {customer.customer: customer for pool in self.provider.snapshot().pools for customer in pool.customers}


def marked(scope):
    return [(name.encode(), value.encode()) for name, value in nested_headers(scope).items()]


async def statuses(api, number, **options):
    return [(await api.get(**options)).status for _ in range(number)]


# Accounting


def in_another_header(headers, scope):
    return dict(headers).get(b"key")


@pytest.mark.parametrize("identify", ["header:x-api-key", "bearer", f"{__name__}:in_another_header"])
@pytest.mark.parametrize("own", [b"", b"ben"])
async def test_nested_calls_use_only_the_original_customers_quota(identify, own):
    quotas = {"pro": {"quota": "4/day"}, "default": {"quota": "1/day"}, "unverified": {"quota": "1/day"}}
    api = Api(identify=identify, tiers=quotas)

    def key(name):
        return [(b"x-api-key", name), (b"authorization", b"Bearer " + name), (b"key", name)] if name else []

    headers = await api.markers(headers=key(b"anna")) + key(own)
    assert [200, 200, 200, 429] == await statuses(api, 4, headers=headers, client=OWN_ADDRESS)
    assert [429] == await statuses(api, 1, headers=key(b"anna"))
    assert [200, 429] == await statuses(api, 2, headers=key(own), client=OWN_ADDRESS)


async def test_doubly_nested_calls_use_the_original_customers_quota():
    api = Api(tiers={"pro": {"quota": "3/day"}, "unverified": {"quota": "1/day"}})
    headers = await api.markers(key=b"anna")
    for _ in range(2):
        headers = await api.markers(headers=headers, client=OWN_ADDRESS)
    assert [429] == await statuses(api, 1, key=b"anna")


async def test_costs_of_nested_calls_are_charged_to_the_original_customer():
    api = Api(tiers={"pro": {"quota": "100 tokens/day"}, "unverified": {"quota": "1 tokens/day"}})
    headers = await api.markers(key=b"anna")
    api.costs["tokens"] = 60
    assert [200, 200, 429] == await statuses(api, 3, headers=headers, client=OWN_ADDRESS)
    assert [429] == await statuses(api, 1, key=b"anna")


async def test_nested_responses_report_the_original_customers_rate():
    tiers = {"pro": {"rps": 7, "quota": "100/day"}, "unverified": {"rps": 1}}
    api = Api(tiers=tiers, headers=["ezthrottle", "ratelimit"])
    own = await api.get(key=b"anna")
    nested = await api.get(headers=api.sent[-1], client=OWN_ADDRESS)
    assert own.headers[b"x-ezthrottle-rps"] == nested.headers[b"x-ezthrottle-rps"]
    assert b"r=99" in own.headers[b"ratelimit"]
    assert b"r=98" in nested.headers[b"ratelimit"]


async def test_nested_calls_count_toward_concurrency_and_rate_limits_but_never_wait():
    api = Api(tiers={"pro": {"max_concurrent": 2, "rps": 1}, "unverified": {"max_concurrent": 1}})
    outer = Exchange("/held", key=b"anna").start(api.app)
    await soon(lambda: api.held.inside)
    headers = api.sent[0]
    nested = [Exchange("/held", headers=headers, client=OWN_ADDRESS).start(api.app) for _ in range(3)]
    await turns()
    assert 4 == len(api.held.inside)
    assert {"id:anna": 4} == {name: customer.in_flight for name, customer in api.customers().items()}
    api.held.open()
    for task in (outer, *nested):
        await task
    later = Exchange(key=b"anna").start(api.app)
    await api.pass_time(2.5)
    assert not later.done()  # four requests at one a second
    await api.pass_time(2.0)
    assert 200 == (await later).status


async def test_nested_websockets_count_as_the_customers_streams():
    api = Api(max_streams=1)
    headers = await api.markers(key=b"anna")
    tasks = []
    for sent in (headers, [(b"x-api-key", b"anna")], []):
        handshake = Handshake("/held")
        handshake.scope["headers"] += sent
        tasks.append((handshake, handshake.start(api.app)))
        await turns()
    assert 2 == len(api.held.inside), "one of the customer, one of the address"
    assert ["websocket.http.response.start", "websocket.http.response.body"] == tasks[1][0].types
    for _, task in tasks:
        task.cancel()


async def test_another_process_charges_a_nested_call_without_resolving_its_customer():
    tiers = {"pro": {"quota": "2/day"}, "unverified": {"quota": "1/day"}}
    headers = await Api(tiers=tiers).markers(key=b"anna")
    resolved_keys = []
    other = Api(tiers=tiers, resolve=lambda key: resolved_keys.append(key))
    assert [200, 200, 429] == await statuses(other, 3, headers=headers, client=OWN_ADDRESS)
    assert [] == resolved_keys
    (customer,) = other.customers().values()
    assert ("id:anna", "pro", 3.0) == (customer.customer, customer.tier, customer.weight)


async def test_nested_calls_in_a_shared_queue_are_charged_to_their_customer():
    api = Api(tiers={"pro": {"shared_queue": True, "quota": "2/day"}, "unverified": {"quota": "1/day"}})
    headers = await api.markers(key=b"anna")
    assert [200, 429] == await statuses(api, 2, headers=headers, client=OWN_ADDRESS)
    assert ["id:anna"] == list(api.customers())


def test_nested_calls_are_charged_to_the_customer_under_wsgi():
    environs = []

    def app(environ, start_response):
        environs.append(environ)
        start_response("200 OK", [])
        return [b"ok"]

    tiers = {"pro": {"quota": "3/day"}, "unverified": {"quota": "1/day"}}
    queue = WSGIFairQueue(app, max_concurrent=8, secret=SECRET, resolve=customer_of, tiers=tiers)
    responses = []

    def call(**headers):
        environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/", "REMOTE_ADDR": "127.0.0.1", **headers}
        list(queue(environ, lambda status, headers: responses.append(status[:3])))

    call(HTTP_X_API_KEY="anna")
    ((name, value),) = nested_headers(environs[0]).items()
    for _ in range(3):
        call(**{"HTTP_" + name.upper().replace("-", "_"): value})
    assert ["200", "200", "200", "429"] == responses


# Invalid markers


def signed(secret=SECRET, age_s=0.0):
    """A marker for a customer, as another process may have made it."""
    caller = Caller("id:anna", "-", verified=True, limits=Limits(), tier="pro")
    return NestedCallSigner(secret.encode(), lambda: time.time() - age_s).sign(caller).encode()


@pytest.mark.parametrize(("options", "counted"), [({}, True), ({"age_s": 32.0}, False), ({"secret": "forged"}, False)])
async def test_expired_or_forged_marker_is_ignored(options, counted):
    api = Api(tiers={"unverified": {"quota": "1/day"}})
    headers = [(b"X-EZTHROTTLE-Nested-Call", signed(**options))]
    assert [200, 200 if counted else 429] == await statuses(api, 2, headers=headers, client=OWN_ADDRESS)


async def test_callers_with_the_same_forged_marker_keep_their_own_identities():
    api = Api(tiers={"unverified": {"quota": "1/day"}})
    forged = [(b"x-ezthrottle-nested-call", b"anna")]
    assert [200] * 3 == await statuses(api, 3, key=b"anna", headers=forged)
    assert [200, 429] == await statuses(api, 2, headers=forged)
