"""``take_quota`` with a ``key``: a quota by any value of the request, beside the caller's."""

import asyncio
import logging
import re
import tomllib
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from itertools import count

import httpx
import pytest
import redis
from fastapi import BackgroundTasks, FastAPI, Request
from flask import Flask
from starlette.testclient import TestClient
from werkzeug.test import Client

from ezthrottle_provider import (
    ASGIFairQueue,
    ConfigError,
    Provider,
    WSGIFairQueue,
    set_customer,
    take_quota,
    take_quota_async,
)
from ezthrottle_provider.inbound.quotas import keyed
from ezthrottle_provider.instrumentation import Refused
from ezthrottle_provider.ledger.patience import Patience
from ezthrottle_provider.ledger.steps import MAX_OWN_COUNTERS
from ezthrottle_provider.loops.steps import run_blocking
from ezthrottle_provider.testing import FakeClock, RecordingHook
from flask_ezthrottle import FairQueue
from testsupport.helpers import ROOT
from testsupport.inbound.usage_rows import read_file

ADA = "ada@example.com"
SECRET = "5f2b8c1d9e7a4b6c8d0e2f4a6b8c0d1e3f5a7b9c"
addresses = (f"198.18.{number // 250}.{number % 250}" for number in count())


class Site:
    """An app that takes what the query says. Each request comes from a new address, unless it names one."""

    def __init__(self, **options):
        self.provider = Provider(**options)
        self.seen = RecordingHook()
        self.provider.hooks.add(self.seen)
        self._client = Client(WSGIFairQueue(self._app, provider=self.provider))

    def _app(self, environ, start_response):
        cost, key, quota, customer = environ["test.arguments"]
        if customer:
            set_customer(environ, customer)
        if quota:
            take_quota(environ, cost, key=key, quota=quota)
        start_response("200 OK", [])
        return [b""]

    def send(self, key=ADA, quota="2/hour", *, cost=None, address=None, customer=None):
        arguments = (cost or {"logins": 1}, key, quota, customer)
        environ = {"REMOTE_ADDR": address or next(addresses), "test.arguments": arguments}
        return self._client.post("/login", environ_overrides=environ, buffered=True)

    def statuses(self, times, *arguments, **options):
        return [self.send(*arguments, **options).status_code for _ in range(times)]


@pytest.fixture
def start(state_dir):
    with ExitStack() as stack:

        def start(**options):
            site = Site(**options)
            stack.callback(site.provider.close)
            return site

        yield start


def in_redis(server):
    return {"redis_url": f"{server.url}?socket_timeout=1", "secret": SECRET, "namespace": server.fresh_namespace()}


@pytest.fixture(params=["memory", "usage_db", "redis"])
def store(request, tmp_path):
    if request.param == "redis":
        return in_redis(request.getfixturevalue("store_server"))
    return {"usage_db": str(tmp_path / "usage.db")} if request.param == "usage_db" else {}


@pytest.fixture
def one_bucket(monkeypatch):
    """All keys meet in one bucket, so that some hundreds of them do what two million would."""
    monkeypatch.setattr(keyed, "_BUCKETS", 1)


def test_the_recipe_of_the_manual_limits_the_address_and_the_email_address():
    page = ROOT / "docs" / "quotas.md"
    if not page.exists():
        pytest.skip("the documents are not part of the wheel")
    blocks = re.findall(r"```\w+\n(.*?)```", page.read_text(encoding="utf-8"), flags=re.DOTALL)
    [config] = [block for block in blocks if 'path = "/login"' in block]
    [code] = [block for block in blocks if "def login(" in block]
    exec(code, names := {})
    app = Flask(__name__)
    app.post("/login")(lambda: names["login"]() or ("", 401))
    FairQueue(app, **tomllib.loads(config)["inbound"])

    def log_in(email, address):
        post = app.test_client().post
        return post("/login", data={"email": email}, environ_base={"REMOTE_ADDR": address}, buffered=True).status_code

    assert [401] * 5 + [429] == [log_in(f"{number}@example.com", "192.0.2.1") for number in range(6)]
    assert [401] * 10 + [429] == [log_in(ADA, next(addresses)) for _ in range(11)]


def test_a_key_counts_across_addresses_and_apart_from_other_keys_and_units(start, store):
    site = start(**store)
    assert [200, 200, 429] == site.statuses(3)
    assert [200, 200, 429] == site.statuses(3, "bob@example.com")
    assert [200, 200, 429] == site.statuses(3, cost={"resets": 1})
    assert [200, 429] == site.statuses(2, quota="3 logins/hour")


def test_a_rejected_call_takes_nothing_from_any_quota(start, store):
    site = start(**store)
    sent = [site.send(quota="5/minute;6/hour", cost={"pages": pages}) for pages in (4, 2, 1, 1)]
    assert [200, 429, 200, 429] == [response.status_code for response in sent]
    assert 0 < int(sent[-1].headers["retry-after"]) <= 60
    assert [200, 429] == site.statuses(2, quota="6/hour", cost={"pages": 1})
    assert 3500 < int(site.send(quota="5/minute;6/hour", cost={"pages": 1}).headers["retry-after"]) <= 3600
    assert [429] == site.statuses(1, "new", "0/hour")


@pytest.mark.parametrize("has_file", [False, True])
def test_retry_after_is_the_rest_of_the_window(start, has_file, tmp_path):
    clock = FakeClock()
    site = start(clock=clock, **({"usage_db": str(tmp_path / "usage.db")} if has_file else {}))
    site.send()
    clock.advance(600.5)
    site.send()
    assert "3000" == site.send().headers["retry-after"]
    clock.advance(2999)
    assert [429] == site.statuses(1)
    clock.advance(1)
    assert [200, 200, 429] == site.statuses(3)


def test_a_day_ends_at_midnight_in_the_apps_time_zone(start, store):
    wait_s = int(start(timezone="Asia/Tokyo", **store).send(quota="0/day").headers["retry-after"])
    ends = datetime.fromtimestamp(datetime.now(UTC).timestamp() + wait_s + 30, UTC)
    assert (15, 0) == (ends.hour, ends.minute)


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        (42, "42", True),
        (b"ada", "ada", True),
        (None, "", True),
        (["a", {"b": 1}], ["a", {"b": 1}], True),
        ("\ud800" * 100_000, "\ud800" * 100_000, True),
        ("Ada", "ada", False),
        (("a", "b,c"), ("a,b", "c"), False),
        (("a", "b"), '["a", "b"]', False),
    ],
    ids=lambda value: ascii(value)[:12],
)
def test_keys_are_compared_as_text(start, one, other, is_same):
    site = start()
    assert [200, 429 if is_same else 200] == [site.send(key, "1/hour").status_code for key in (one, other)]


@pytest.mark.parametrize(
    ("cost", "arguments", "message"),
    [
        ({"logins": 1}, {"key": ADA}, "key and quota together"),
        ({"logins": 1}, {"key": None}, "key and quota together"),
        ({"logins": 1}, {"quota": "1/hour"}, "key and quota together"),
        ({"logins": 1, "mails": 1}, {"key": ADA, "quota": "1/hour"}, "one unit"),
        ({ADA: 1}, {"key": "logins", "quota": "1/hour"}, "pass the value as key"),
        ({"logins": 1}, {"key": "1/hour", "quota": ADA}, "quota must be a number per"),
        ({"logins": 1}, {"key": ADA, "quota": "1 mails/hour"}, "10 logins/hour"),
        ({"logins": 1}, {"key": ADA, "quota": "1 logins/hour;2/hour"}, "each like"),
        ({"logins": 1}, {"key": lambda request: ADA, "quota": "1/hour"}, "not a function"),
    ],
)
def test_a_wrong_call_fails_also_outside_the_queue_and_quotes_no_key(cost, arguments, message):
    with pytest.raises((ValueError, TypeError), match=message) as raised:
        take_quota({}, cost, **arguments)
    assert ADA not in str(raised.value)


def test_units_that_vary_are_bounded(start):
    site = start()
    assert {200} == {site.send(cost={f"unit{number}": 1}).status_code for number in range(100)}
    with pytest.raises(ValueError, match="pass what varies as key"):
        site.send()


def test_the_callers_plan_is_charged_only_the_requests_that_are_served(start):
    site = start(tiers={"default": {"quota": "4/hour;9 logins/hour"}}, reported_units=["logins"])
    assert [200, 200, 429] == site.statuses(3, customer="acme")
    assert [200] == site.statuses(1, "bob", customer="acme")
    assert {"requests": 3, "logins": 0} == {quota.unit: quota.used for quota in site.provider.usage("acme")}


def test_no_response_event_or_log_shows_a_key_or_its_count(start, store, caplog):
    caplog.set_level(logging.DEBUG)
    site = start(routes=[{"path": "/login", "quota": "5/minute"}], **store)
    responses = [site.send() for _ in range(3)]

    assert {'"/login requests-per-minute";q=5;w=60'} == {one.headers["ratelimit-policy"] for one in responses}
    # The rejection may be sent before Redis has told the count of its address.
    assert {"r=4"} == {one.headers["ratelimit"].split(";")[1] for one in responses if "ratelimit" in one.headers}
    [refused] = site.seen.of(Refused)
    assert ("quota", "'2/hour' of each key that takes 'logins'") == (refused.reason, refused.quota)
    assert refused.customer.startswith("ip:198.18.")
    shown = [caplog.text, site.seen.events, site.provider.snapshot(), [(one.headers, one.text) for one in responses]]
    assert ADA not in repr(shown)
    assert "W039" not in caplog.text


@pytest.mark.parametrize("store", ["usage_db", "redis"], indirect=True)
def test_workers_and_restarts_continue_a_count(start, store):
    first, second = start(**store), start(**store)
    assert [200, 200, 429] == [site.send().status_code for site in (first, second, first)]
    first.provider.close()
    second.provider.close()
    assert [429] == start(**store).statuses(1)
    assert [200] == start(**{**store, "secret": SECRET[::-1]}).statuses(1)


def test_usage_db_has_private_files_without_keys_and_no_row_for_them(start, tmp_path):
    site = start(usage_db=str(tmp_path / "usage.db"))
    for number in range(20):
        site.send(f"{number}{ADA}")
    site.provider.close()

    assert [("ip:*", 20)] == [(row.customer, row.requests) for row in read_file(tmp_path / "usage.db")]
    files = sorted(tmp_path.glob("usage.db*"))
    assert [("usage.db", 0o600), ("usage.db-secret", 0o600)] == [
        (one.name, one.stat().st_mode & 0o777) for one in files
    ]
    assert not any(ADA.encode() in file.read_bytes() for file in files)


def test_a_file_that_cannot_be_used_is_logged_once_and_fails_no_request(start, tmp_path, caplog):
    (tmp_path / "usage.db").mkdir()
    assert [200, 200, 429] == start(usage_db=str(tmp_path / "usage.db")).statuses(3)
    assert 1 == caplog.text.count("so this worker applies quotas and limits by itself")


def test_a_count_from_redis_holds_while_redis_is_unavailable(start, own_server, caplog):
    options = in_redis(own_server)
    first, second = start(**options), start(**options)
    assert [200, 200] == [site.send(quota="3/hour").status_code for site in (first, second)]
    own_server.kill()
    assert [200, 429] == second.statuses(2, quota="3/hour")
    assert "cannot use Redis" in caplog.text


@pytest.mark.slow
def test_a_cluster_takes_from_several_quotas_at_once(start, store_cluster):
    options = in_redis(store_cluster)
    assert [200, 429] == [start(**options).send(quota="1/minute;5/hour").status_code for _ in range(2)]


@pytest.mark.usefixtures("one_bucket")
@pytest.mark.slow
def test_invented_keys_push_out_no_count_and_get_no_more_than_the_quota(start, store, caplog):
    site = start(tiers={"default": {"quota": "1/hour"}}, **store)
    assert [200, 429] == site.statuses(2, quota=None, customer="acme")
    assert [200] == site.statuses(1)

    for number in range(MAX_OWN_COUNTERS - 1):
        assert [200, 200] == site.statuses(2, number)
    assert "W067" not in caplog.text
    invented = [site.statuses(3, f"invented {number}") for number in range(60)]

    assert [200, 429] == site.statuses(2)
    assert [429] == site.statuses(1, quota=None, customer="acme")
    assert {(200, 200, 429), (429, 429, 429)} == set(map(tuple, invented))
    assert [200] == site.statuses(1, "invented 0", cost={"resets": 1})
    assert 1 == caplog.text.count("W067")


@pytest.mark.usefixtures("one_bucket")
def test_invented_keys_take_bounded_room_in_redis_and_it_expires(start, store_server):
    options = in_redis(store_server)
    site = start(**options)
    for number in range(MAX_OWN_COUNTERS + 200):
        site.send(f"{number}{ADA}", "1000/hour")

    with redis.Redis.from_url(store_server.url) as client:
        [bucket] = client.keys(f"ez:{{{options['namespace']}}}:quota:*")
        assert MAX_OWN_COUNTERS < client.hlen(bucket) <= MAX_OWN_COUNTERS + 64
        assert 3500 < client.ttl(bucket) <= 3600
        assert ADA not in repr((bucket, client.hgetall(bucket)))


def test_a_dry_run_reports_what_enforcement_rejects(start, store):
    def rejected(enforce):
        site = start(enforce=enforce, routes=[{"path": "/login", "quota": "2/hour"}], **store)
        sent = [("a", 1), ("b", 1), ("b", 1), ("b", 2), ("b", 3), ("a", 4), ("a", 5)]
        statuses = [site.send(f"{enforce}{key}", address=f"192.{enforce:d}.2.{n}").status_code for key, n in sent]
        return statuses, [event.quota.split()[2] for event in site.seen.of(Refused)]

    assert ([200, 200, 429, 200, 429, 200, 429], ["the", "each", "each"]) == rejected(True)
    assert ([200] * 7, ["the", "each", "each"]) == rejected(False)


def test_off_rejects_nothing_and_keeps_counting(start, store):
    site = start(**store)
    site.provider.off()
    assert ([200] * 3, []) == (site.statuses(3), site.seen.of(Refused))
    site.provider.on()
    assert [429] == site.statuses(1, quota="3/hour")


def test_a_rollout_rejects_only_the_selected_callers(start):
    site = start(enforce=["id:acme"])
    assert [200] * 3 == site.statuses(3, customer="globex")
    assert [429] == site.statuses(1, customer="acme")


def test_reset_quotas_resets_keys(start, store):
    site = start(**store)
    for _ in range(2):
        assert [200, 200, 429] == site.statuses(3)
        site.provider.reset_quotas()


def test_a_call_after_the_response_of_a_post_is_counted_and_fails_once_it_would_have_to_reject():
    app = FastAPI()

    @app.post("/{when}")
    def send_mail(request: Request, when: str, tasks: BackgroundTasks):
        if when == "later":
            tasks.add_task(take_quota, request, {"mails": 1}, key=ADA, quota="2/hour")
        else:
            take_quota(request, {"mails": 1}, key=ADA, quota="2/hour")

    client = TestClient(ASGIFairQueue(app))
    assert [200, 200, 429] == [client.post(path).status_code for path in ("/later", "/later", "/now")]
    with pytest.raises(ConfigError, match="call it in the view"):
        client.post("/later")


def test_other_requests_stay_on_the_fast_path(start):
    site = start()
    site.statuses(3)
    assert not site.provider.runtime.accounting.quotas.active


@pytest.mark.parametrize("is_async", [True, False])
async def test_concurrent_calls_in_an_event_loop_are_exact(store, is_async):
    async def app(scope, receive, send):
        if is_async:
            await take_quota_async(scope, {"logins": 1}, key=ADA, quota="5/hour")
        else:
            take_quota(scope, {"logins": 1}, key=ADA, quota="5/hour")
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body"})

    queue = ASGIFairQueue(app, **store)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(queue), base_url="http://api") as client:
        responses = await asyncio.gather(*(client.post("/") for _ in range(20)))
    queue.provider.close()

    assert [200] * 5 + [429] * 15 == sorted(response.status_code for response in responses)


@pytest.mark.extended
def test_each_of_a_million_users_gets_its_own_count(store):
    with closing(Provider(**store)) as provider:
        quotas = provider.runtime.accounting.require_quotas()
        quotas.storage.choose()

        def is_served(user):
            cost = keyed.KeyedCost.parse({"codes": 1}, user, "1/year")
            result = run_blocking(quotas.keyed.take(cost, b"s" * 32, Patience(), is_random=False, enforces=True))
            return not (result.shortage.wait_s or result.is_crowded)

        assert all(map(is_served, range(1_000_000)))
        assert not any(map(is_served, range(0, 1_000_000, 1_000)))
