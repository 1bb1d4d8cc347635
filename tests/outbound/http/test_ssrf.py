"""No spelling, name or redirect leads a job to what only this machine can reach."""

import pytest
from aiohttp import web

from ezthrottle_provider.config.outbound import examine_outbound, load_outbound
from ezthrottle_provider.errors import ConfigError
from ezthrottle_provider.outbound.http.ssrf import AddressGuard, AddressRefusedError, is_public
from ezthrottle_provider.outbound.rules.settings import Settings
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients


@pytest.mark.parametrize(
    "address",
    [
        "127.0.0.1",
        "10.1.2.3",
        "172.16.0.1",
        "192.168.1.1",
        "169.254.169.254",
        "100.64.0.1",
        "0.0.0.0",
        "224.0.0.1",
        "255.255.255.255",
        "::1",
        "::",
        "::ffff:127.0.0.1",
        "::ffff:169.254.169.254",
        "64:ff9b::7f00:1",
        "2002:7f00:1::",
        "fe80::1%eth0",
        "fec0::1",
        "fd00::1",
        "ff02::1",
        "nonsense",
    ],
)
def test_private_and_reserved_addresses_are_not_public(address: str) -> None:
    assert not is_public(address)


@pytest.mark.parametrize("address", ["93.184.216.34", "2606:2800:220:1::1", "::ffff:93.184.216.34"])
def test_global_addresses_are_public(address: str) -> None:
    assert is_public(address)


def test_a_redirect_to_a_denied_host_is_not_followed(clients: Clients, destination: API) -> None:
    port = destination.url.rpartition(":")[2]
    destination.responses.append(web.Response(status=302, headers={"Location": f"http://localhost:{port}/inside"}))
    client = clients(deny_hosts=["localhost"])
    assert client.queue_and_wait(destination.url, timeout=10).reason == "host_refused"
    assert destination.paths == ["/"]


def test_a_cross_origin_redirect_drops_secret_headers(clients: Clients, destination: API) -> None:
    port = destination.url.rpartition(":")[2]
    destination.responses.extend(
        [
            web.Response(status=307, headers={"Location": "/same"}),
            web.Response(status=307, headers={"Location": f"http://localhost:{port}/other"}),
        ]
    )
    headers = {"Authorization": "Bearer secret", "X-Token": "secret", "Accept": "text/plain"}
    assert clients().queue_and_wait(destination.url, headers=headers, timeout=10).status_code == 200
    seen = [(call.path, call.headers.get("Authorization"), call.headers.get("X-Token")) for call in destination.calls]
    assert seen == [("/", "Bearer secret", "secret"), ("/same", "Bearer secret", "secret"), ("/other", None, None)]
    assert destination.calls[2].headers["Accept"] == "text/plain"


def test_hosts_are_allowed_and_denied_by_pattern() -> None:
    guard = AddressGuard(allow=["*.example.com", "api.test"], deny=["bad.example.com"])
    assert [
        guard.is_host_denied(host) for host in ("a.example.com", "API.test.", "bad.example.com", "example.org")
    ] == [
        False,
        False,
        True,
        True,
    ]


SAME_HOST = [
    ("localhost", "localhost"),
    ("localhost:8080", "localhost:8080"),
    ("LocalHost.", "localhost"),
    (" https://API.example.com/ ", "api.example.com"),
    ("http://*.Example.com:8443", "*.example.com:8443"),
    ("[::1]", "::1"),
    ("[0:0::1]:8080", "[::1]:8080"),
    ("127.1", "127.0.0.1"),
    ("2130706433", "127.0.0.1"),
    ("10.0.*", "10.0.*"),
    ("fd00:*", "fd00:*"),
]
INVALID_HOSTS = [
    "",
    "https://a.example.com/path",
    ".example.com",
    "a..b",
    "user@a",
    "a:0",
    "a:70000",
    "1.2.3.4.5",
    "a b",
    "é.com",
]


@pytest.mark.parametrize(("written", "meant"), SAME_HOST)
def test_a_host_may_be_written_as_in_a_url(written: str, meant: str) -> None:
    config = load_outbound({"allow_hosts": [written], "deny_hosts": [written]}, environ={})
    assert ((meant,), (meant,)) == (config.allow_hosts, config.deny_hosts)
    assert config == load_outbound(config, environ={})


@pytest.mark.parametrize("key", ["allow_hosts", "deny_hosts"])
@pytest.mark.parametrize("written", [*INVALID_HOSTS, "10.0.0.0/8"])
def test_an_invalid_host_pattern_is_a_config_error(key: str, written: str) -> None:
    with pytest.raises(ConfigError, match=key):
        load_outbound({key: [written]}, environ={})


def test_a_host_pattern_with_a_port_matches_only_that_port() -> None:
    guard = AddressGuard(allow_private=True, deny=["inside.test:8080", "127.0.0.1:6379", "::ffff:10.0.0.1"])
    assert [True, False] == [guard.is_host_denied("inside.test", port) for port in (8080, 80)]
    guard.check("127.0.0.1", 80)
    for address, port in (("127.0.0.1", 6379), ("::ffff:127.0.0.1", 6379), ("10.0.0.1", 80)):
        with pytest.raises(AddressRefusedError):
            guard.check(address, port)
    assert [False, True] == [AddressGuard(allow=["a.test:443"]).is_host_denied("a.test", port) for port in (443, 80)]


def test_a_destination_may_be_named_as_in_a_url() -> None:
    names = ("https://API.example.com/", "localhost:8080", "localhost.", "*.Example.org")
    config = {"destinations": {name: {"rps": number} for number, name in enumerate(names, 1)}}
    settings_for = Settings(load_outbound(config, environ={})).for_origin
    urls = ("https://api.example.com:443", "http://localhost:8080", "http://localhost:80", "https://a.example.org:1")
    assert [1, 2, 3, 4] == [settings_for(url).rate.rps for url in urls]
    assert not examine_outbound(config, environ={}).warnings
    twice = {"destinations": {"a.test": {}, "A.test": {}, "b.test/v1": {}}}
    assert ["E027", "E027"] == [problem.id for problem in examine_outbound(twice, environ={}).problems]
