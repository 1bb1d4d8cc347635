"""The client's address, with and without trusted proxies."""

import ipaddress
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ezthrottle_provider.inbound.identity.client_address import ClientAddress

pytestmark = pytest.mark.unit

TRUSTED = (ipaddress.ip_network("10.0.0.0/8"), ipaddress.ip_network("fd00::/8"))
PROXY = "10.0.0.1"


def client_address(*lines, peer=PROXY, trusted=TRUSTED, header="x-forwarded-for"):
    headers = [(header.encode(), line.encode("latin-1")) for line in lines]
    return ClientAddress(trusted, header).address(peer, headers)


def test_client_header_is_ignored_without_trusted_proxies():
    assert "203.0.113.9" == client_address("198.51.100.1", peer="203.0.113.9", trusted=())
    assert "203.0.113.9" == client_address("198.51.100.1", peer="203.0.113.9")


def test_control_the_same_header_from_a_trusted_proxy_is_used():
    assert "198.51.100.1" == client_address("198.51.100.1")


@pytest.mark.parametrize(
    ("peer", "expected"),
    [
        ("198.51.100.7", "198.51.100.7"),
        ("198.51.100.8", "198.51.100.0/24"),
        ("::ffff:198.51.100.8", "198.51.100.0/24"),
        ("198.51.101.8", "198.51.101.8"),
        ("2001:db8:0:1::9", "2001:DB8:0:1::/64"),
        ("2001:db8:0:2::9", "2001:db8::/48"),
    ],
)
def test_an_address_counts_for_the_smallest_listed_network(peer, expected):
    client = ClientAddress((), "x-forwarded-for")
    client.address(peer, [])
    client.list_networks(["acme", "ip:198.51.100.0/24", "ip:198.51.100.7", "ip:2001:DB8:0:1::/64", "ip:local"])
    assert expected == client.address(peer, [])


def test_client_is_the_rightmost_untrusted_hop():
    assert "198.51.100.1" == client_address("6.6.6.6, 198.51.100.1, 10.2.2.2, 10.3.3.3")


def test_leftmost_hop_is_the_client_if_all_are_trusted():
    assert "10.2.2.2" == client_address("10.2.2.2, 10.3.3.3")


def test_proxy_without_a_client_header_is_the_client():
    assert PROXY == client_address()
    assert PROXY == client_address("")


@pytest.mark.parametrize(
    "invalid",
    [
        "",
        "unknown",
        "999.1.1.1",
        "1.2.3",
        "0x7f.1",
        "127.1",
        "1.2.3.4 5.6.7.8",
        "[::1",
        "1.2.3.4;x",
        "[1.2.3.4]",
        "1.2.3.4:x",
        "[]",
        "é",
    ],
)
def test_invalid_entry_ends_the_search_at_the_last_valid_hop(invalid):
    assert "10.3.3.3" == client_address(f"198.51.100.1, {invalid}, 10.3.3.3")


def test_repeated_headers_are_joined_in_order():
    assert "198.51.100.1" == client_address("6.6.6.6", "198.51.100.1", "10.3.3.3")


def test_only_the_one_configured_header_is_read():
    headers = [(b"x-real-ip", b"6.6.6.6"), (b"forwarded", b"for=6.6.6.6"), (b"x-forwarded-for", b"198.51.100.1")]

    assert "198.51.100.1" == ClientAddress(TRUSTED, "X-Forwarded-For").address(PROXY, headers)
    assert "6.6.6.6" == ClientAddress(TRUSTED, "x-real-ip").address(PROXY, headers)
    assert PROXY == ClientAddress(TRUSTED, "cf-connecting-ip").address(PROXY, headers)


@pytest.mark.parametrize(
    ("entry", "address"),
    [
        ("198.51.100.1:4711", "198.51.100.1"),
        ("2001:db8:1:2:3::4", "2001:db8:1::/48"),
        ("[2001:db8:1:2:3::4]", "2001:db8:1::/48"),
        ("[2001:db8:1:2:3::4]:4711", "2001:db8:1::/48"),
        ("::ffff:198.51.100.1", "198.51.100.1"),
        ("[::ffff:198.51.100.1]:80", "198.51.100.1"),
        ("\t198.51.100.1 ", "198.51.100.1"),
    ],
)
def test_addresses_are_read_in_the_forms_that_proxies_write(entry, address):
    assert address == client_address(entry)


def test_ipv6_peers_are_grouped_by_48_and_mapped_ones_are_ipv4():
    assert "2001:db8:1::/48" == client_address(peer="2001:db8:1:ffff::1")
    assert "2001:db8:2::/48" == client_address(peer="2001:db8:2::1")
    assert "203.0.113.9" == client_address(peer="::ffff:203.0.113.9")
    assert "fe80::/48" == client_address(peer="fe80::1%eth0")


def test_a_mapped_or_ipv6_peer_can_be_a_trusted_proxy():
    assert "198.51.100.1" == client_address("198.51.100.1", peer="::ffff:10.0.0.1")
    assert "198.51.100.1" == client_address("198.51.100.1", peer="fd00::1")


@pytest.mark.parametrize("peer", [None, "", "/run/app.sock", "unix:", "unix:/run/app.sock", "localhost"])
def test_unix_socket_peer_is_local_and_trusted_only_if_configured(peer):
    assert "local" == client_address("198.51.100.1", peer=peer)
    assert "198.51.100.1" == client_address("198.51.100.1", peer=peer, trusted=(*TRUSTED, "unix"))
    assert "local" == client_address(peer=peer, trusted=("unix",))


@pytest.mark.parametrize("entry", ["unix:", "/run/app.sock", "", "testclient"])
def test_a_header_cannot_pose_as_a_unix_socket_or_a_named_peer(entry):
    addresses = ClientAddress((*TRUSTED, "unix"))
    for peer in ("unix:", "/run/app.sock", "", "testclient", None):
        addresses.address(peer, [])

    assert PROXY == addresses.address(PROXY, [(b"x-forwarded-for", b"6.6.6.6, " + entry.encode())])


def test_peer_that_is_not_an_ip_address_keeps_its_name():
    assert "testclient" == client_address(peer="testclient")
    assert "x" * 64 == client_address(peer="x" * 1000)
    assert "local" == client_address(peer="a\nb")


# RFC 7239


def forwarded(*lines):
    return client_address(*lines, header="forwarded")


@pytest.mark.parametrize(
    ("line", "address"),
    [
        ("for=198.51.100.1", "198.51.100.1"),
        ("For=198.51.100.1;proto=https;by=10.0.0.1", "198.51.100.1"),
        ('proto=https; for="198.51.100.1:4711"', "198.51.100.1"),
        ('for="[2001:db8:1::17]:4711"', "2001:db8:1::/48"),
        ("for=6.6.6.6, for=198.51.100.1, for=10.2.2.2", "198.51.100.1"),
        ('for=198.51.100.1;host="a;b"', "198.51.100.1"),
    ],
)
def test_forwarded_header_is_parsed_according_to_rfc_7239(line, address):
    assert address == forwarded(line)


@pytest.mark.parametrize(
    "line",
    [
        "for=unknown",
        "for=_hidden",
        "proto=https",
        "for=",
        "for=198.51.100.1;for=6.6.6.6",
        'for="198.51.100.1',
        "for=198.51.100.1;;by=x",
        "198.51.100.1",
        "for=2001:db8::1",
    ],
)
def test_forwarded_element_without_a_valid_node_ends_the_search(line):
    assert PROXY == forwarded(f"for=6.6.6.6, {line}")


@pytest.mark.parametrize(
    "host", ["x,for=6.6.6.6", "x,for=6.6.6.6;y=", r"x,for=6.6.6.6;y=\"z", r"x,for=6.6.6.6;y=\"z\"", "x, for=6.6.6.6, y"]
)
def test_forwarded_element_inside_a_quoted_string_is_ignored(host):
    assert PROXY == forwarded(f'for=198.51.100.1;host="{host}"')


def test_an_open_quote_sent_by_the_client_does_not_swallow_what_the_proxy_adds():
    assert "198.51.100.1" == forwarded('for="6.6.6.6', "for=198.51.100.1")


# Bounds


def test_at_most_32_hops_are_read():
    assert "198.51.100.1" == client_address("198.51.100.1," + ",".join(["10.1.1.1"] * 31))
    assert "10.1.1.1" == client_address("198.51.100.1," + ",".join(["10.1.1.1"] * 32))


def test_only_whole_entries_in_the_last_8_kib_are_read():
    assert "198.51.100.1" == client_address("198.51.100.1, 10.1.1.1".rjust(100_000, "x").replace("x198", "x,198"))
    assert "10.1.1.1" == client_address("198.51.100.1," + " " * 8180 + ",10.1.1.1")
    assert PROXY == client_address("9" * 9000)


def test_huge_header_is_parsed_quickly():
    addresses = ClientAddress(TRUSTED, "forwarded")
    headers = [(b"forwarded", b'for="' * 200_000), (b"forwarded", b"a=b;" * 200_000)]
    began = time.thread_time()

    assert PROXY == addresses.address(PROXY, headers)
    assert time.thread_time() - began < 0.2


def test_peer_and_hop_caches_are_bounded():
    addresses = ClientAddress(TRUSTED)
    for number in range(5_000):
        ip = str(ipaddress.ip_address(0x0B000000 + number))
        assert ip == addresses.address(ip, [])
        assert ip == addresses.address(PROXY, [(b"x-forwarded-for", ip.encode())])

    assert max(len(addresses._peers), len(addresses._hops)) <= 4096


hops = st.sampled_from(
    ["6.6.6.6", "10.1.1.1", "for=6.6.6.6", 'for="[fd00::1]"', "unix:", "local", "", ";", '"', "\\", "for=", "::1", "é"]
)
lines = st.lists(hops, max_size=40).map(", ".join) | st.text(st.characters(max_codepoint=255), max_size=300)
forged = st.lists(
    st.tuples(
        st.sampled_from([b"x-forwarded-for", b"forwarded", b"x-real-ip", b""]), lines.map(lambda t: t.encode("latin-1"))
    ),
    max_size=5,
)
peers = st.ip_addresses(v=4).map(str)
header_names = st.sampled_from(["x-forwarded-for", "forwarded", "x-real-ip"])


@given(peers, forged, header_names)
def test_forged_headers_never_change_the_address_without_trusted_proxies(peer, headers, header):
    assert peer == ClientAddress((), header).address(peer, headers)


@given(peers | st.none() | st.text(max_size=100), forged, header_names)
def test_forged_headers_behind_a_trusted_proxy_never_raise(peer, headers, header):
    everybody = (ipaddress.ip_network("0.0.0.0/0"), ipaddress.ip_network("::/0"), "unix")
    address = ClientAddress(everybody, header).address(peer, headers)

    assert 0 < len(address) <= 64
    assert address.isprintable()


def test_uwsgi_unix_socket_address_is_trusted_if_configured():
    assert "0.0.0.0" == client_address("198.51.100.1", peer="0.0.0.0")
    assert "198.51.100.1" == client_address("198.51.100.1", peer="0.0.0.0", trusted=("unix",))


def warnings_for(*requests, trusted=(), header="x-forwarded-for"):
    """Return the warnings that these requests cause. Each is a pair of a peer and its headers."""
    warnings = []
    addresses = ClientAddress(trusted, header, warnings.append)
    for peer, headers in requests:
        addresses.address(peer, headers)
    return warnings


def test_untrusted_proxy_on_a_unix_socket_causes_one_warning():
    behind = [(None, [(b"x-forwarded-for", b"198.51.100.1")])] * 3
    (text,) = warnings_for(*behind, trusted=TRUSTED)
    assert 'Add "unix" to trusted_proxies' in text
    assert [] == warnings_for(*behind, trusted=("unix",))
    assert [] == warnings_for((None, []), ("203.0.113.9", behind[0][1]))


def test_trusted_proxy_with_another_client_header_causes_one_warning():
    behind = [(PROXY, [(b"x-real-ip", b"198.51.100.1")])] * 3
    (text,) = warnings_for(*behind, trusted=TRUSTED)
    assert 'client_header = "x-real-ip"' in text
    assert [] == warnings_for(*behind, trusted=TRUSTED, header="x-real-ip")
    assert [] == warnings_for((PROXY, []), ("203.0.113.9", behind[0][1]), trusted=TRUSTED)


def test_a_client_address_that_the_server_has_set_already_is_not_looked_up_again():
    """uvicorn has read the header itself: the peer is the client, or the first proxy that uvicorn does not know."""
    assert "198.51.100.1" == client_address("6.6.6.6, 198.51.100.1", peer="198.51.100.1")
    assert "198.51.100.1" == client_address("6.6.6.6, 198.51.100.1, 10.2.2.2", peer="10.2.2.2")
