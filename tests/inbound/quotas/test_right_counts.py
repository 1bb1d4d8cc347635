"""A request counts once, and for the right account; so does its refund."""

from contextlib import ExitStack, closing, suppress

import pytest
from flask import Flask, request
from werkzeug.test import Client

from ezthrottle_provider import Customer, Provider, WSGIFairQueue, set_cost, set_customer, take_quota
from flask_ezthrottle import FairQueue

SECRET = "s" * 32


@pytest.fixture
def providers():
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(closing(Provider(**{"secret": SECRET, **options})))


def client_of(provider, view):
    app = Flask(__name__)
    FairQueue(app, provider=provider)
    app.add_url_rule("/tools/<name>", "tools", view)
    app.add_url_rule("/<name>", "any", view, methods=["GET", "POST"])
    client = app.test_client()

    def ask(path="/items", key="key", method="GET"):
        headers = {"x-api-key": key} if key else {}
        return client.open(path, method=method, headers=headers, buffered=True).status_code

    return ask


def take_and_report(provider):
    take_quota(request, {"tokens": 100})
    set_cost(request, {"tokens": 20})


def report_and_credit(provider):
    take_quota(request, {"tokens": 100})
    provider.credit("key", {"tokens": 80})


@pytest.mark.slow
@pytest.mark.parametrize("refund", [take_and_report, report_and_credit])
@pytest.mark.parametrize("period", ["year", "3 hours"])
def test_a_refund_counts_once_for_all_workers(providers, tmp_path, refund, period):
    options = {"resolve": Customer, "usage_db": str(tmp_path / "usage.db")}
    options["tiers"] = {"default": {"quota": f"1000 tokens/{period}"}}
    workers = [providers(**options) for _ in range(2)]
    clients = [client_of(worker, lambda name, worker=worker: refund(worker) or "") for worker in workers]

    served = 0
    for _ in range(60):
        served += [ask() for ask in clients].count(200)
    # They stop when 100 no longer fit.
    assert 46 == served
    assert [20 * served] == [one.used for one in providers(**options).usage("key")]


@pytest.mark.parametrize("store", ["file", "Redis"])
@pytest.mark.parametrize("knows", [None, "old"], ids=["new to it", "knows an old plan"])
def test_a_bare_id_keeps_the_stored_plan(providers, store_server, tmp_path, store, knows):
    options = {"tiers": {"default": {"quota": "5/year"}, "old": {"quota": "7/year"}}}
    if store == "file":
        options["usage_db"] = str(tmp_path / "usage.db")
    else:
        options |= {"redis_url": store_server.url, "namespace": store_server.fresh_namespace()}

    def view(name):
        plans = {"bare": "acme", "old": Customer("acme", tier="old"), "new": Customer("acme", quota="900/year")}
        set_customer(request, plans[name])
        return ""

    first, second = providers(**options), providers(**options)
    ask = client_of(second, view)
    if knows:
        ask("/old")
    client_of(first, view)("/new")
    first.close()
    ask("/bare", key="another key")
    second.close()
    assert [900] == [one.amount for one in providers(**options).usage("acme")]


def test_a_customer_that_only_ever_had_a_bare_id_is_known_to_scripts(providers, tmp_path):
    options = {"usage_db": str(tmp_path / "usage.db"), "tiers": {"default": {"quota": "5 tokens/year"}}}
    with closing(providers(**options)) as worker:
        client_of(worker, lambda name: set_customer(request, "acme") or "")()
    providers(**options).credit("acme", {"tokens": 1})
    with pytest.raises(ValueError, match="nothing was refunded"):
        providers(**options).credit("acne", {"tokens": 1})


@pytest.mark.parametrize("tiers", [{}, {"free": {"quota": "5/year"}}], ids=["no quotas", "those of others"])
@pytest.mark.parametrize("how", ["set_customer", "resolve"])
def test_a_credit_for_a_known_customer_without_a_quota_is_an_error(providers, tiers, how):
    provider = providers(tiers=tiers, resolve=Customer if how == "resolve" else None)
    assert 200 == client_of(provider, lambda name: set_customer(request, "key") or "")()
    with pytest.raises(ValueError, match="nothing was refunded"):
        provider.credit("key", 1)


def accounts_app(providers, **route):
    """Each key that begins with "valid" is an account, which only /me and /search name."""
    provider = providers(routes=[{"path": path, "quota": "3/day", **route} for path in ("/signup", "/search")])

    def view(name):
        key = request.headers.get("x-api-key", "")
        if key.startswith("valid") and (name in ("me", "search") or "succeeds" in request.args):
            set_customer(request, key)
        return "", int(request.args.get("status", 200))

    return client_of(provider, view)


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_a_route_that_names_nobody_counts_for_the_address_whatever_key_comes_along(providers, method):
    ask = accounts_app(providers)
    keys = [f"valid-{number}" for number in range(10)]
    assert {200} == {ask("/me", key) for key in keys}
    assert 3 == [ask("/signup", key, method) for key in keys].count(200)


def test_a_route_that_names_its_customers_counts_for_each_of_them(providers):
    ask = accounts_app(providers)
    assert [200, 200, 200, 429] == [ask("/search", None) for _ in range(4)]
    for key in ("valid-1", "valid-2"):
        ask("/me", key)
        assert [200, 200, 200, 429] == [ask("/search", key) for _ in range(4)]


def test_a_route_that_has_named_a_customer_once_still_counts_the_others_for_the_address(providers):
    ask = accounts_app(providers)
    keys = [f"valid-{number}" for number in range(10)]
    assert {200} == {ask("/me", key) for key in keys} | {ask("/signup?succeeds", keys[0], "POST")}
    assert 3 == [ask("/signup", key, "POST") for key in keys].count(200)


def test_valid_keys_buy_no_more_guesses_at_a_login(providers):
    ask = accounts_app(providers, quota_statuses=[401])
    keys = [f"valid-{number}" for number in range(10)]
    assert {200} == {ask("/me", key) for key in keys}
    assert 3 == [ask("/signup?status=401", key, "POST") for key in keys].count(401)


@pytest.mark.parametrize("has_seen_clock", [True, False])
def test_a_used_up_unit_blocks_only_the_paths_of_a_template_that_use_it(providers, has_seen_clock):
    provider = providers(resolve=Customer, tiers={"default": {"quota": "100 tokens/day"}})
    ask = client_of(provider, lambda name: set_cost(request, {"tokens": 0 if name == "clock" else 100}) or "")
    if has_seen_clock:
        ask("/tools/clock")
    assert [200, 429, 200] == [ask(f"/tools/{name}") for name in ("llm", "llm", "clock")]
    # Ever new paths gain only a few requests.
    assert [200] * 3 + [429] * 2 == [ask(f"/tools/{name}") for name in "abcde"]
    assert 200 == ask("/tools/clock")


def test_a_known_key_whose_request_fails_before_it_is_named_counts_for_its_address(providers):
    def app(environ, start_response):
        if environ["QUERY_STRING"]:
            raise RuntimeError("the database is away")
        set_customer(environ, "acme")
        start_response("200 OK", [])
        return []

    provider = providers(tiers={"default": {"quota": "9/day"}})
    client = Client(WSGIFairQueue(app, provider=provider))
    for query in ("", "", "fails"):
        with suppress(RuntimeError):
            client.get(query_string=query, headers={"x-api-key": "key"}, buffered=True)
    assert {"id:acme": 2, "ip:*": 1} == {row.customer: row.requests for row in provider.report()}
