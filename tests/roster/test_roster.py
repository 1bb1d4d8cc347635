"""The roster finds customers and keeps their rejections, alike in a file and in Redis, and within its bounds."""

import time
from contextlib import closing

import pytest

from ezthrottle_provider import Customer, Provider
from ezthrottle_provider.config import InboundConfig
from ezthrottle_provider.redis_client.client import RedisClient
from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.roster import file_store, redis_store
from ezthrottle_provider.roster.records import KEPT_FOR_S, MAX_REJECTIONS, Profile, Rejection
from ezthrottle_provider.roster.roster import Roster


@pytest.fixture(params=["file", "Redis"])
def roster(request, tmp_path):
    if request.param == "file":
        yield Roster(file_store.FileStore(tmp_path / "roster"))
        return
    server = request.getfixturevalue("store_server")
    names = KeyNames(server.fresh_namespace())
    with closing(RedisClient(server.url, None, names=names, timeout_s=30, connect_timeout_s=30)) as client:
        yield Roster(redis_store.RedisStore(client, names))


def save(roster, *customers, is_stated=True):
    roster.save_profiles([Profile.of(customer, is_stated=is_stated) for customer in customers])


def found(roster, text, limit=10):
    return [profile.account for profile in roster.search(text, limit)]


@pytest.mark.parametrize(
    ("text", "accounts"),
    [
        ("7", ["id:7", "id:71"]),
        ("ANNA", ["id:7"]),
        ("  anna   adl", ["id:7"]),
        ("adler", ["id:7"]),
        ("strasse", ["id:71"]),
        ("org:", ["id:org:3"]),
        ("dler", []),
        ("%", []),
        ("\ud800", []),
    ],
)
def test_a_search_finds_the_start_of_an_id_or_of_a_word(roster, text, accounts):
    save(roster, Customer(71, name="Straße 1"), Customer(7, name="Anna Adler"), Customer("org:3"))
    assert accounts == found(roster, text)


def test_an_exact_id_is_found_among_many_that_begin_with_it(roster):
    save(roster, *map(Customer, range(100, 200)), Customer(1))
    assert ["id:1", "id:100"] == found(roster, "1", limit=2)


def test_a_renamed_customer_is_found_only_by_its_new_name(roster):
    save(roster, Customer(7, name="Acme"))
    save(roster, Customer(7, name="Zenith"))
    assert ([], ["id:7"]) == (found(roster, "acme"), found(roster, "zenith"))


def test_an_id_alone_keeps_the_name_and_the_plan(roster):
    save(roster, Customer(7, name="Acme", tier="pro", rps=3, quota=("5/day", "9/month")))
    save(roster, Customer(7), is_stated=False)
    profile = roster.profile("id:7")
    assert "Acme" == profile.name
    assert Customer(7, tier="pro", rps=3, quota=("5/day", "9/month")) == profile.as_customer()


def test_the_latest_rejections_are_kept_and_those_of_an_address_only_briefly(roster):
    now = time.time()
    rejections = [Rejection(now - 3_600 + number, "GET /", "quota", 1.0, True) for number in range(30)]
    roster.add_rejections({"id:7": rejections[:15], "ip:192.0.2.7": rejections})
    roster.add_rejections({"id:7": rejections[15:]})
    assert rejections[::-1][:MAX_REJECTIONS] == roster.rejections("id:7")
    assert [] == roster.rejections("ip:192.0.2.7")


def test_forgetting_a_customer_leaves_the_others(roster):
    save(roster, Customer(7, name="Acme"), Customer(8, name="Acme"))
    roster.add_rejections({"id:7": [Rejection(time.time(), "GET /", "quota", 1.0, True)]})
    assert 2 == roster.forget("id:7")
    assert (["id:8"], None, []) == (found(roster, "acme"), roster.profile("id:7"), roster.rejections("id:7"))


def test_the_oldest_profiles_go_when_there_are_too_many_or_they_have_expired(roster, monkeypatch):
    for module in (file_store, redis_store):
        monkeypatch.setattr(module, "MAX_PROFILES", 2)
    for number in range(3):
        save(roster, Customer(number, name="Acme"))
    roster.delete_expired()
    assert ["id:1", "id:2"] == found(roster, "acme")

    later = time.time() + KEPT_FOR_S + 1
    monkeypatch.setattr("ezthrottle_provider.roster.roster.time.time", lambda: later)
    roster.delete_expired()
    assert [] == found(roster, "acme")


def test_a_command_gets_the_tiers_of_the_app(roster):
    tiers = {"pro": {"quota": ["9/month"], "rps": 3, "overage": "allow", "overage_price": {"requests": 0.5}}}
    with closing(Provider(tiers=tiers, customers={"acme": {"tier": "pro", "rps": 7}}, billing_day=9)) as provider:
        roster.save_plans(provider.config)
        stored = roster.with_plans(InboundConfig())
        assert (provider.config.tiers, provider.config.customers, 9) == (
            stored.tiers,
            stored.customers,
            stored.billing_day,
        )


def test_a_damaged_file_is_reported_and_then_begun_anew(tmp_path):
    (tmp_path / "roster").write_bytes(b"no database" * 100)
    roster = Roster(file_store.FileStore(tmp_path / "roster"))
    with pytest.raises(ConnectionError, match="cannot be used"):
        save(roster, Customer(7))
    save(roster, Customer(7))
    assert ["id:7"] == found(roster, "7")
    assert 0o600 == (tmp_path / "roster").stat().st_mode & 0o777
