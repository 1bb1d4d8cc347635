"""Each error and each warning of a config, with its id and its place."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

import ezthrottle_provider
from ezthrottle_provider.config import PROBLEMS, examine, load, resolve_reference
from ezthrottle_provider.config.outbound import examine_outbound, load_outbound
from ezthrottle_provider.errors import ConfigError

pytestmark = pytest.mark.unit

NAN = float("nan")
INFINITY = float("inf")
HASH = "sha256$" + "ab" * 32
RAW_KEY = "sk_live_4eC39HqLyjWDarjtT1zdp7dc"
SECRET = "0123456789abcdef"


def each(id: str, key: str, *values: Any) -> list[tuple[dict[str, Any], str, str]]:
    """One case per value of the key, whose dots lead into tables."""
    cases = []
    for value in values:
        for step in reversed(key.split(".")):
            value = {step: value}
        cases.append((value, id, f"inbound.{key}"))
    return cases


# One error each: the keywords, the id and the key that must be reported, and nothing besides.
ERRORS: list[tuple[dict[str, Any], str, str]] = [
    *each("E003", "max_wait", -1, NAN, INFINITY, True, "1", "", None, [], 1e300),
    *each("E003", "max_queue", 0, 1.0, False, 10**400, -(10**400), "5"),
    *each("E003", "unverified_share", 0, 1.01, 5e-324),
    *each("E003", "tiers.p.weight", 0, -1, NAN, "x", 1e-9, 1e9, None),
    ({"routes": [{"path": "/"}, {"path": "/a", "cost": 0}]}, "E003", "inbound.routes[1].cost"),
    *each("E004", "namespace", "", "a b", "{tag}", "x" * 65, 5, None),
    *each("E004", "exempt", [""], ["health"], ["/a\n"], [5], [None], ["/" + "x" * 1024]),
    *each("E004", "client_header", "", "a, b", "a b", ["a", "b"], None),
    *each("E004", "secret", "", b"", 5, "\ud800"),
    *each("E004", "usage_db", 5, "a\0b"),
    *each("E004", "customers.a.tier", "", "a\n", 5, None),
    ({"routes": [{"path": "/", "methods": ["GET POST"]}]}, "E004", "inbound.routes[0].methods"),
    *each("E005", "enforce", 0, 1, "true", None),
    *each("E006", "identify", "", "barer", "header:", "header:a b", len, None, 5),
    *each("E006", "cost", "second", "", None, 5),
    *each("E006", "headers", ["ratelimits"], [None], [[]]),
    *each("E006", "tiers.p.overage", "rejct", "", None),
    ({"routes": [{"path": "/", "hold": ["body"]}]}, "E006", "inbound.routes[0].hold"),
    *each("E007", "max_wiat", 5),
    *each("E007", "tiers.p.wieght", 5),
    *each("E008", "tiers", 5, None, [], "pro"),
    *each("E008", "tiers.p", 5, None, []),
    *each("E008", "exempt", "/a", {}, None, ["/a"] * 10_001),
    *each("E008", "routes", {"path": "/"}, None),
    ({"routes": ["/"]}, "E008", "inbound.routes[0]"),
    ({"pools": {"exports": {}}}, "E009", "inbound.pools.exports.max_concurrent"),
    ({"routes": [{"cost": 2}]}, "E009", "inbound.routes[0].path"),
    *each("E010", "secret", "env:NO_SUCH_VARIABLE", "env:"),
    *each("E010", "redis_url", "env:NO_SUCH_VARIABLE"),
    *each("E011", "redis_url", "redis://localhost"),
    *each("E012", "redis_url", "", "localhost:6379", "http://localhost", "redis://", "redis://h:x", "redis://[", 5),
    *each("E012", "redis_url", "redis://u:1/2@h"),
    *each("E013", "customers.a.key_hashes", [RAW_KEY], [""], [5], [HASH[:-1]]),
    (
        {"customers": {"a": {"key_hashes": [HASH]}, "b": {"key_hashes": [HASH.replace("ab", "AB")]}}},
        "E014",
        "inbound.customers.b.key_hashes",
    ),
    *each("E015", "customers.a.tier", "gold"),
    ({"routes": [{"path": "/", "pool": "exports"}]}, "E016", "inbound.routes[0].pool"),
    *each("E017", "trusted_proxies", ["proxy"], ["10.0.0.1/8"], [5], ["10/8/8"], [""]),
    *each(
        "E018",
        "tiers.p.quota",
        "",
        "5",
        "-1/day",
        "5/fortnight",
        "1/day;",
        "9" * 5000 + "/day",
        5,
        "1/9999 year",
        [],
        [5],
        ["5/day; 6"],
        "5 Tokens/day",
        "tokens/day",
    ),
    *each("E019", "resolve", "a:", ":b", "a b:c", "a:b:c", "a..b:c", "for:x"),
    ({"tiers": {"": {}}}, "E021", 'inbound.tiers.""'),
    ({"tiers": {"a\n": {}}}, "E021", 'inbound.tiers."a\\n"'),
    ({"tiers": {" a": {}}}, "E021", 'inbound.tiers." a"'),
    ({"tiers": {5: {}}}, "E021", "inbound.tiers"),
    ({"pools": {"default": {"max_concurrent": 5}}}, "E022", "inbound.pools.default"),
    *each("E027", "exempt", ["/a", "*"], ["/*"], ["/**"]),
    ({"identify": "ip", "customers": {"a": {"key_hashes": [HASH]}}}, "E027", "inbound.identify"),
    ({"routes": [{"path": "/a"}, {"path": "*"}, {"path": "/b"}]}, "E027", "inbound.routes[2]"),
    ({"routes": [{"path": "/a", "quota_statuses": [401]}]}, "E027", "inbound.routes[0].quota_statuses"),
    ({"routes": [{"path": "/a", "quota": "5/day", "exempt": True}]}, "E027", "inbound.routes[0].quota"),
    ({"routes": [{"path": "/a", "quota": "5/day", "strategy": "moving-window"}]}, "E027", "inbound.routes[0].strategy"),
]
TRUSTED = {"trust_keys": True, "trusted_proxies": ["10.0.0.0/8"]}
WARNINGS: list[tuple[dict[str, Any], str, str]] = [
    *each("W003", "trust_keys", True),
    *each("W010", "client_header", "x-real-ip"),
    *each("W003", "trusted_proxies", ["0.0.0.0/0"], ["::/0"]),
    *each("W007", "secret", "short"),
    *each("W008", "enforce", False),
    *each("W008", "enabled", False),
    *each("W009", "max_wait", 61),
    *each("W009", "max_hold", 301),
    *each("W016", "customers.a", {}),
    *each("W016", "tiers.gold", {}),
    ({"identify": "ip", "tiers": {"default": {"rps": 5}}}, "W016", "inbound.tiers.default"),
    ({"identify": "ip", **TRUSTED, "tiers": {"unverified": {"rps": 5}}}, "W016", "inbound.tiers.unverified"),
    ({**TRUSTED, "customers": {"a": {}}}, "W016", "inbound.customers.a"),
    ({"tiers": {"default": {"rps": 5}}}, "W016", "inbound.tiers.default"),
    (
        {"customers": {"a": {"tier": "pro", "key_hashes": [HASH]}}, "tiers": {"pro": {}, "default": {"rps": 5}}},
        "W016",
        "inbound.tiers.default",
    ),
    ({"pools": {"exports": {"max_concurrent": 2}}}, "W016", "inbound.pools.exports"),
    *each("W016", "tiers.unverified.overage", "allow"),
    *each("W027", "identify", "header:x-api-key", "header:x-token", "bearer", "shop:key_in_query"),
]
# E001, E002, W007 in a file, W013: from sources, below. E020: resolve_reference. The others: found at run time.
ELSEWHERE = {
    "W035",
    "W036",
    "W007",
    "W038",
    "W039",
    "W040",
    "W041",
    "W042",
    "W046",
    "W027",
    "W052",
    "W056",
    "W057",
    "W058",
    "W059",
    "W060",
    "W061",
    "W062",
    "W063",
    "W064",
    "W065",
    "W067",
    "W069",
    "W071",
    "W049",
    "E028",
    "E029",
    "E025",
    "E026",
    "E001",
    "E002",
    "E020",
    "E023",
    "E024",
    "W010",
    "W013",
    "W020",
    "W021",
    "W022",
    "W023",
    "W024",
    "W025",
    "W029",
    "W030",
    "W031",
    "W032",
    "W033",
    "W054",
    "W055",
}


def errors_of(**options: Any) -> list[tuple[str, str, str]]:
    with pytest.raises(ConfigError) as caught:
        load(environ={}, **options)
    return [(problem.id, problem.key, problem.place) for problem in caught.value.problems]


@pytest.mark.parametrize(("options", "id", "key"), ERRORS)
def test_an_error_is_reported_once_with_its_id_its_key_and_its_place(
    options: dict[str, Any], id: str, key: str
) -> None:
    assert [(id, key, "keyword")] == errors_of(**options)


@pytest.mark.parametrize(("options", "id", "key"), WARNINGS)
def test_a_warning_is_reported_once_and_the_config_still_loads(options: dict[str, Any], id: str, key: str) -> None:
    warnings = examine(environ={}, **options).warnings
    reported = [(warning.id, warning.key, warning.place) for warning in warnings]
    assert [(id, key, "keyword")] == reported
    load(environ={}, **options)


def test_a_consistent_config_has_no_warnings() -> None:
    sound: dict[str, Any] = {
        "identify": "bearer",
        "trusted_proxies": ["10.0.0.0/8"],
        "client_header": "x-real-ip",
        "trust_keys": True,
        "exempt": ["/", "/a*"],
        "secret": SECRET,
        "usage_db": "usage.db",
        "tiers": {"pro": {"weight": 4, "quota": "5/day", "overage": "allow", "overage_price": 1}},
        "customers": {"acme": {"tier": "pro", "key_hashes": [HASH]}},
    }
    assert () == examine(environ={}, **sound).warnings
    verified: list[dict[str, Any]] = [
        {"identify": "bearer", "resolve": "shop:customer"},
        {"identify": "ip", "resolve": "shop:customer"},
        {"identify": "shop:key_in_query", **TRUSTED},
        {"identify": "header:x-key", "customers": {"a": {"key_hashes": [HASH]}}},
        {"identify": "user"},
    ]
    for options in verified:
        assert () == examine(environ={}, tiers={"default": {"rps": 5}}, **options).warnings
    assert () == examine(environ={}, identify="ip", tiers={"unverified": {"rps": 5}}).warnings
    assert () == examine(environ={}).warnings


def test_every_id_is_explained_and_every_explained_id_occurs() -> None:
    assert set(PROBLEMS) == {id for _, id, _ in ERRORS + WARNINGS} | ELSEWHERE
    source = "".join(path.read_text() for path in (Path(ezthrottle_provider.__path__[0]) / "config").glob("*.py"))
    assert set(re.findall(r'"([EW]\d{3})"', source)) == set(PROBLEMS)
    assert all(re.fullmatch(r"[EW]\d{3}", id) and text.endswith(".") for id, text in PROBLEMS.items())


def test_all_errors_of_all_sources_are_reported_at_once(tmp_path: Path) -> None:
    path = tmp_path / "ezthrottle.toml"
    path.write_text(
        '[inbound]\nmax_wiat = 3\n[inbound.tiers.pro]\nweight = "x"\n[inbound.customers.acme]\n'
        f'tier = "gold"\nkey_hashes = ["{RAW_KEY}"]\n[[inbound.routes]]\npool = "a"\n'
    )
    with pytest.raises(ConfigError) as caught:
        load(path, environ={"EZTHROTTLE_MAX_HOLD": "soon"}, framework={"enforce": 1}, max_queue=0)
    expected = [
        f'E007 inbound.max_wiat ({path}:2): unknown key; did you mean "max_wait"?',
        f'E003 inbound.tiers.pro.weight ({path}:4): must be a number > 0, got "x"',
        f'E013 inbound.customers.acme.key_hashes ({path}:7): item 1 must be "sha256$" and 64 hexadecimal digits, '
        "as printed by `ezthrottle hash-key` (its value is not shown)",
        f'E009 inbound.routes[0].path ({path}:8): is missing; set it to a pattern that starts with "/" or "*"',
        'E003 inbound.max_hold (environment EZTHROTTLE_MAX_HOLD): must be a number >= 0, got "soon"',
        "E003 inbound.max_queue (keyword): must be a whole number > 0, got 0",
        'E005 inbound.enforce (framework settings): must be true, false, a share such as "5%", a path, a tier, or a '
        "list of these, got 1",
        f'E015 inbound.customers.acme.tier ({path}:6): there is no tier "gold"; '
        "define it in the table inbound.tiers.gold",
    ]
    assert expected == str(caught.value).splitlines()


def test_an_error_causes_no_follow_up_errors() -> None:
    faulty = {
        "tiers": {"pro": {"weight": "x"}},
        "pools": {"exports": {"max_concurrent": "x"}},
        "customers": {"acme": {"tier": "pro"}},
        "routes": [{"path": "/", "pool": "exports"}],
        "redis_url": "redis://h",
        "secret": "env:NO_SUCH_VARIABLE",
    }
    assert {
        ("E010", "inbound.secret"),
        ("E003", "inbound.tiers.pro.weight"),
        ("E003", "inbound.pools.exports.max_concurrent"),
    } == {(id, key) for id, key, _ in errors_of(**faulty)}


@pytest.mark.parametrize(
    ("options", "hint"),
    [
        ({"max_concurent": 5}, 'did you mean "max_concurrent"?'),
        ({"identify": "X-API-Key"}, 'did you mean "header:x-api-key"?'),
        ({"identify": "Bearer"}, 'did you mean "bearer"?'),
        ({"headers": ["rate-limit"]}, 'did you mean "ratelimit"?'),
        ({"trusted_proxies": ["10.1.2.3/8"]}, 'did you mean "10.0.0.0/8"?'),
        ({"config": {"inbond": {}}}, 'did you mean "inbound"?'),
        ({"customers": {"a": {"key_hashes": [RAW_KEY]}}}, "`ezthrottle hash-key`"),
    ],
)
def test_an_error_message_suggests_a_correction(options: Mapping[str, Any], hint: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(hint)):
        load(environ={}, **options)


@pytest.mark.parametrize(
    "options",
    [
        {"secret": RAW_KEY, "max_wait": -1, "redis_url": f"redis://u:{RAW_KEY}@h"},
        {"redis_url": f"redis://u:{RAW_KEY}@[", "secret": SECRET},
        {"redis_url": f"redis://u:{RAW_KEY}@h"},
        {"secret": [RAW_KEY]},
        {"customers": {"a": {"key_hashes": [RAW_KEY, HASH + RAW_KEY, {RAW_KEY: 1}]}}},
        {"customers": {"a": {"key_hashes": RAW_KEY}}},
        {"customers": {"a": RAW_KEY}},
    ],
)
def test_no_message_shows_a_key_or_a_secret(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError) as caught:
        load(environ={}, **options)
    assert RAW_KEY not in f"{caught.value} {caught.value!r}"


def test_a_missing_module_is_reported_as_e020() -> None:
    with pytest.raises(ConfigError) as caught:
        resolve_reference("no_such_module:function")
    assert ["E020"] == [problem.id for problem in caught.value.problems]


def test_the_default_file_is_read_unless_another_config_is_given(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    file = Path("ezthrottle.toml")
    file.write_text("[inbound]\nmax_queue = 5\n[outbound]\nrps = 5\n")
    assert (5, 5) == (load(environ={}, max_wait=1).max_queue, load_outbound(environ={}).rps)
    assert (1000, 2) == (load({}, environ={}).max_queue, load_outbound({}, environ={}).rps)

    file.write_text("max_queue = 5\n")
    assert (5, 2) == (load(environ={}).max_queue, load_outbound(environ={}).rps)


def test_the_job_store_may_come_from_an_environment_variable() -> None:
    config = {"outbound": {"store": "env:STORE", "plaintext": True}}
    assert "redis://h" == load_outbound(config, environ={"STORE": "redis://:word@h"}).location
    with pytest.raises(ConfigError, match="E010"):
        load_outbound(config, environ={})


@pytest.mark.parametrize("name", ["https://api.example.com/v1", "api.example.com/v1"])
def test_a_destination_with_a_path_is_an_error_that_suggests_the_host(name: str) -> None:
    (error,) = examine_outbound({"destinations": {name: {"rps": 5}}}, environ={}).problems
    assert "E027" == error.id
    assert 'name the host alone, "api.example.com"' in error.message
    for right in ("api.example.com", "*.example.com", "10.0.0.1", "::1", "https://API.example.com:443/"):
        assert () == examine_outbound({"destinations": {right: {"rps": 5}}}, environ={}).warnings
