"""Two people never share an account, and a framework's user keeps what an earlier release has counted for it."""

import time
from contextlib import closing

import pytest
from starlette.authentication import AuthCredentials, AuthenticationBackend, BaseUser, SimpleUser
from starlette.middleware.authentication import AuthenticationMiddleware
from starlette.responses import Response
from starlette.testclient import TestClient

from ezthrottle_provider import ASGIFairQueue, Provider, set_customer_async
from ezthrottle_provider.redis_client.key_names import KeyNames
from tests.ledger.reporting import LABEL, MONTH, execute, serve_as_release

TIERS = {"default": {"quota": "5/month", "overage": "allow", "overage_price": 1, "max_overage": 1}}


class Alex(BaseUser):
    is_authenticated = True
    display_name = "Alex"


def alex_with(attribute, base=Alex):
    def user_of(number):
        user = base() if base is Alex else base("Alex")
        setattr(user, attribute, number)
        return user

    return user_of


def client_of(provider, user_of):
    class Backend(AuthenticationBackend):
        async def authenticate(self, connection):
            number = connection.headers.get("authorization")
            return number and (AuthCredentials(), user_of(int(number)))

    async def app(scope, receive, send):
        if scope["path"] != "/":
            await set_customer_async(scope, scope["path"][1:])
        await Response()(scope, receive, send)

    client = TestClient(ASGIFairQueue(AuthenticationMiddleware(app, Backend()), provider=provider))

    def served(user=None, organisation=""):
        headers = {} if user is None else {"authorization": str(user)}
        return [client.get(f"/{organisation}", headers=headers).status_code for _ in range(9)].count(200)

    return served


@pytest.mark.parametrize(
    "user_of",
    [alex_with("id"), alex_with("user_id"), alex_with("id", SimpleUser), alex_with("shoe_size")],
    ids=["id", "user_id", "SimpleUser", "token"],
)
def test_two_users_of_one_name_have_a_quota_each_also_after_a_restart(user_of, tmp_path):
    for expected in ([6, 6], [0, 0]):
        with closing(Provider(tiers=TIERS, usage_db=tmp_path / "usage.db")) as provider:
            served = client_of(provider, user_of)
            assert expected == [served(1), served(2)]


def test_a_user_is_not_the_organisation_with_its_number():
    with closing(
        Provider(tiers=TIERS | {"pro": {"quota": "7/month"}}, customers={"user:8": {"tier": "pro"}})
    ) as provider:
        served = client_of(provider, alex_with("id"))
        assert [6, 6, 7] == [served(user=7), served(organisation=7), served(user=8)]
        assert ["id:7", "user:7", "user:8"] == [row.customer for row in provider.report()]
        assert [(7, 7)] == [(quota.used, quota.amount) for quota in provider.usage("user:8")]


@pytest.fixture(params=["file", "Redis"])
def earlier_store(request, tmp_path):
    """0.9.0 has counted four requests of the user 7, and four of the organisation 8. Return the options for it."""
    if request.param == "file":
        path = tmp_path / "usage.db"
        serve_as_release(path, 4, "id:7", has_plan=False)
        serve_as_release(path, 4, "id:8")
        execute(path, "DELETE FROM ezthrottle_usage WHERE customer = 'id:7'")
        return {"usage_db": path}

    server = request.getfixturevalue("store_server")
    names = KeyNames(server.fresh_namespace())
    for number in (7, 8):
        server.ask("SET", names.key(f"quota:id:{number}/{LABEL}"), "4", "EX", "86400")
    server.ask("SET", names.key("quota:id:8/plan"), f"0.0 {time.time() + 86_400:.0f} {{}}")
    server.ask("HSET", names.key("usage:" + MONTH), '["id:8","pro"]', "4 0 0")
    server.ask("SADD", names.key("usage:months"), MONTH)
    return {"redis_url": server.url, "namespace": names.namespace, "secret": "s" * 32}


@pytest.mark.usefixtures("patient_sync")
def test_what_an_earlier_release_has_counted_stays_with_its_owner_and_counts_for_the_overage(earlier_store):
    for expected in ([2, 2, 6], [0, 0, 0]):
        with closing(Provider(tiers=TIERS, **earlier_store)) as provider:
            provider.usage("nobody")
            provider.runtime.accounting.quotas.ledger.store.maintain(time.time())
            served = client_of(provider, alex_with("id"))
            assert expected == [served(user=7), served(organisation=8), served(user=8)]
            assert [("id:8", 2, 1), ("id:8", 4, 0), ("user:7", 2, 1), ("user:8", 6, 1)] == [
                (row.customer, row.requests, row.amount) for row in provider.report()
            ]
