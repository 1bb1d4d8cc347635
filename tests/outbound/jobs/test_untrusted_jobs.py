"""Invalid, corrupt and malicious jobs: each is rejected with its field or fails alone, and none causes SSRF."""

import contextlib
import enum
import socket
import sqlite3
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from yarl import URL

from ezthrottle_provider.errors import JobError
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.http.ssrf import AddressGuard, is_public
from ezthrottle_provider.outbound.jobs.job import Job, Webhook
from ezthrottle_provider.outbound.jobs.parsing import parse
from ezthrottle_provider.outbound.jobs.stores.encryption import JobCodec, StoreCipher
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients
from testsupport.outbound.malformed_servers import malformed_server, raw_response, sends

SECRET = "K9q~zW"
VALID_URL = "http://api.test/"


class Unprintable:
    """A value that hypothesis could not print."""

    def __init__(self, name: str, value: Any) -> None:
        self.name = name
        self.value = value

    def __repr__(self) -> str:
        return self.name


def nested(levels: int) -> Any:
    found: Any = []
    for _ in range(levels):
        found = [found]
    return found


def unwrap(value: Any) -> Any:
    """Return a value with each ``Unprintable`` replaced by its content."""
    if isinstance(value, Unprintable):
        return value.value
    if isinstance(value, dict):
        return {name: unwrap(inner) for name, inner in value.items()}
    return type(value)(map(unwrap, value)) if type(value) in (list, tuple) else value


unprintables = st.sampled_from(
    [Unprintable(f"nested({levels})", nested(levels)) for levels in (850, 990, 5_000)]
) | st.sampled_from(
    [
        Unprintable("10**5000", 10**5_000),
        Unprintable("2**64", 2**64),
        Unprintable("object()", object()),
        Unprintable("{1}", {1}),
        Unprintable("1j", 1j),
    ]
)
texts = st.text(st.characters(), max_size=20) | st.sampled_from(
    ["\ud800", "a\r\nX-Evil: 1", "\x00", SECRET, "x" * 300, "5", "null", "1e3", "a\nb"]
)
leaves = st.none() | st.booleans() | st.integers() | st.floats() | texts | st.binary(max_size=9) | unprintables
values = st.recursive(
    leaves, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3), max_leaves=6
)
hosts = st.sampled_from(["a.b", "[::1]", "[::1]x", "xn--zca.de", "1.2.3.4", "é.de", "a..b", "u:p@h", "a\\b"]) | texts
urls = st.builds(
    "{}://{}{}/{}".format, st.sampled_from(["http", "HTTPS", "ftp"]), hosts, st.sampled_from(["", ":0"]), texts
)
header_names = st.sampled_from(["Authorization", "X-A", "Host", "Content-Length", "a b", "X\r\nY"])
FIELDS: dict[str, st.SearchStrategy[Any]] = {
    "url": urls,
    "method": st.sampled_from(["get", "CONNECT", "POST", "G T"]),
    "headers": st.dictionaries(header_names, leaves, max_size=3),
    "body": values,
    "userId": texts,
    "user_id": texts,
    "tier": texts,
    "priority": st.integers(0, 9),
    "metadata": st.dictionaries(texts, values, max_size=3),
    "webhooks": st.lists(st.dictionaries(st.sampled_from(["url", "hasQuorumVote", "a\nb"]), urls | leaves), max_size=2),
    "webhookUrl": urls,
    "retryPolicy": st.dictionaries(st.sampled_from(["maxRetries", "retry_codes", "\ud800"]), values, max_size=2),
    "max_retries": st.integers(-2, 101),
    "idempotent_key": texts,
    "idempotentStrategy": texts,
    "execute_before": leaves,
    "retry_at": leaves,
    "timeout_ms": leaves,
    "delivers": texts,
    "onSuccess": st.fixed_dictionaries({"url": urls}, optional={"onFailure": values, "trigger": values}),
    "fallback_job": st.fixed_dictionaries({"url": st.just(VALID_URL)}, optional={"trigger": values, "user_id": texts}),
    "on_failure_timeout_ms": leaves,
}
jobs = st.fixed_dictionaries(
    {"url": st.just(VALID_URL) | urls}, optional={name: kind | values for name, kind in FIELDS.items() if name != "url"}
) | st.dictionaries(texts, values, max_size=3)


def parsed(fields: dict[str, Any]) -> Job | None:
    """Return the job, or None if it was rejected with a safe message."""
    try:
        return parse(unwrap(fields))
    except JobError as error:
        rejected = error
    assert str(rejected).isprintable()
    assert SECRET not in rejected.message
    return None


@pytest.mark.slow
@settings(max_examples=40, suppress_health_check=list(HealthCheck))
@given(jobs)
@example({"url": "http://api.test/", "execute_before": 10**5000})
def test_any_input_is_rejected_safely_or_can_be_stored(fields: dict[str, Any]) -> None:
    job = parsed(fields)
    if job is not None:
        codec = JobCodec(StoreCipher())
        assert job == codec.decode_job(codec.encode(job, 1), 1)
        assert URL(job.url).raw_host


def test_every_accepted_job_can_be_sent(client: EZThrottle, destination: API) -> None:
    sendable = {name: FIELDS[name] | values for name in ("headers", "body", "user_id", "tier", "metadata", "priority")}
    one = st.fixed_dictionaries({"path": texts}, optional={name: kind | texts for name, kind in sendable.items()})

    @settings(max_examples=8, suppress_health_check=list(HealthCheck))
    @given(st.lists(one, min_size=4, max_size=8))
    def run(many: list[dict[str, Any]]) -> None:
        accepted = []
        for fields in many:
            whole = {**fields, "url": f"{destination.url}/{fields['path']}", "method": "PUT", "timeout_ms": 5_000}
            del whole["path"]
            if parsed(whole) is not None:
                accepted.append(client.submit_job(**unwrap(whole))["job_id"])
        assert {client.wait(job_id, timeout=10).status_code for job_id in accepted} <= {200}

    run()
    assert not [call for call in destination.calls if "X-Evil" in call.headers]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"headers": {"X": "a\r\nY: b"}}, "headers.X: must not contain control"),
        ({"headers": {"X": SECRET.encode()}}, "headers.X: must be a string"),
        ({"headers": {"X": None}}, "headers.X: must be a string"),
        ({"headers": {"X": "\ud800"}}, "headers.X: must not .* surrogate"),
        ({"headers": {"Content-Length": 5}}, "headers.Content-Length: must not be set"),
        ({"body": "\ud800"}, "body: must not contain lone surrogates"),
        ({"user_id": "\ud800"}, "user_id: must not contain lone surrogates"),
        ({"user_id": "a", "userId": "b"}, "user_id: is given twice"),
        ({"webhooks": [{"url": VALID_URL}], "webhook_url": VALID_URL}, "webhooks: is given twice"),
        ({"webhook_url": "a.com"}, "^webhook_url: must be an http"),
        ({"maxRetries": -2}, "^max_retries: expected"),
        ({"metadata": {"a": 2**64}}, r"metadata: must be JSON-serializable"),
        ({"metadata": Unprintable("deep", nested(950))}, r"metadata: must be JSON-serializable"),
        ({"metadata": {"a": "x" * 2**20}}, "metadata: is longer than"),
        ({"url": "http://é.de"}, "url: .*xn--"),
        ({"url": "http://a:0"}, "url: has an invalid host or port"),
        ({"no\nsuch": 1}, r"no\?such: is not a field of a job"),
    ],
    ids=ascii,
)
def test_error_names_the_invalid_field_in_one_line(fields: dict[str, Any], message: str) -> None:
    with pytest.raises(JobError, match=message) as rejected:
        parse(unwrap({"url": VALID_URL, **fields}))
    assert SECRET not in str(rejected.value)
    assert str(rejected.value).isprintable()


def test_repr_contains_no_secret() -> None:
    job = parse(
        {"url": f"{VALID_URL}{SECRET}?key={SECRET}", "headers": {"X": SECRET}, "webhook_url": VALID_URL + SECRET}
    )
    assert (repr(job), repr(job.webhooks)) == ("<Job GET api.test>", "(<Webhook api.test>,)")
    assert isinstance(job.webhooks[0], Webhook)


# --- a store with one job that cannot be read


Corruption = Callable[[bytes], Any]
DEEP = b"\x00\x82\xa3url\xa8http://x\xa8metadata\x81\xa1a" + b"\x91" * 5_000 + b"\xc0"
CORRUPTIONS: dict[str, Corruption] = {
    "emptied": lambda stored: b"",
    "cut": lambda stored: stored[: len(stored) // 2],
    "cut within its head": lambda stored: stored[:9],
    "changed": lambda stored: (
        stored[:20] + (b"\xfe" if stored[20] == 0xFF else b"\xff") + stored[21:]
    ),  # may be ciphertext
}


def submit_and_corrupt_one(
    clients: Clients, destination: API, tmp_path: Path, corrupt: Corruption, **options: Any
) -> list[str]:
    """Submit five jobs, corrupt the row of the third, and return their ids."""
    idle = clients(idle=True, **options)
    ids = [idle.submit_job(url=f"{destination.url}/{number}", metadata={"a": 1})["job_id"] for number in range(5)]
    idle.close()
    with contextlib.closing(sqlite3.connect(tmp_path / "jobs.db")) as connection, connection:
        number = int(ids[2][:16], 16)
        stored = connection.execute("SELECT job FROM jobs WHERE id = ?", (number,)).fetchone()[0]
        connection.execute("UPDATE jobs SET job = ? WHERE id = ?", (corrupt(stored), number))
    return ids


@pytest.mark.parametrize("encrypted", [False, True])
@pytest.mark.parametrize("corrupt", CORRUPTIONS.values(), ids=CORRUPTIONS)
def test_corrupt_job_fails_alone(
    clients: Clients, destination: API, tmp_path: Path, corrupt: Corruption, encrypted: bool
) -> None:
    options = {"encryption_key": "k" * 32} if encrypted else {}
    ids = submit_and_corrupt_one(clients, destination, tmp_path, corrupt, **options)
    client = clients(**options)
    assert [client.wait(job_id, timeout=10).status_code for job_id in ids if job_id != ids[2]] == [200] * 4
    assert "/2" not in destination.paths
    client.close(drain=5)
    with contextlib.closing(sqlite3.connect(tmp_path / "jobs.db")) as connection:
        ends = connection.execute("SELECT reason FROM ends WHERE id = ?", (int(ids[2][:16], 16),)).fetchall()
    assert ends == [("unreadable",)]


@pytest.mark.parametrize("value", [DEEP, 5], ids=["nested too deeply", "a number"])
def test_row_with_an_undecodable_value_does_not_stop_other_jobs(
    clients: Clients, destination: API, tmp_path: Path, value: Any
) -> None:
    ids = submit_and_corrupt_one(clients, destination, tmp_path, lambda stored: value)
    assert clients().wait(ids[0], timeout=30).status_code == 200


def test_corrupt_job_is_listed_and_fails_as_unreadable(clients: Clients, destination: API, tmp_path: Path) -> None:
    ids = submit_and_corrupt_one(clients, destination, tmp_path, CORRUPTIONS["cut"])
    client = clients()
    assert client.wait(ids[4], timeout=10).ok
    assert len(client.list()) == 5
    assert client.wait(ids[2], timeout=10).reason == "unreadable"


# --- SSRF

REJECTION_REASONS = {"address_refused", "host_refused", "connection_failed", "invalid_url"}


@pytest.mark.parametrize(
    "address",
    [
        "::127.0.0.1",
        "::ffff:0:127.0.0.1",
        "64:ff9b:1::7f00:1",
        "64:ff9b::a9fe:a9fe",
        "5f00::1",
        "fd00:ec2::254",
        "100.100.100.200",
        "168.63.129.16",
        "192.0.0.192",
        "240.0.0.1",
    ],
)
def test_cloud_metadata_and_wrapped_addresses_are_not_public(address: str) -> None:
    assert not is_public(address)


def test_no_spelling_of_localhost_is_reached_even_after_a_redirect(clients: Clients, tmp_path: Path) -> None:
    hosts = "127.0.0.1 127.1 127.0.1 0177.0.0.1 017700000001 0x7f.1 0x7f000001 2130706433 0 0.0.0.0 localhost"
    strict = clients(allow_private=False)
    denying = clients(store=f"sqlite:///{tmp_path}/denying.db", deny_hosts=["127.0.0.1", "::1", "0.0.0.0", "::"])
    with malformed_server(sends(raw_response("Content-Length: 6", body=b"inside"))) as inside:
        for host in (*hosts.split(), "LOCALHOST.", "[::ffff:127.0.0.1]", "[::ffff:7f00:1]"):
            url = f"http://{host}:{inside.port}/"
            redirect = sends(raw_response(f"Location: {url}", "Content-Length: 0", status="302 Found"))
            with malformed_server(redirect, host="127.0.0.9") as outside:
                direct = strict.queue_and_wait(url, timeout=30, max_retries=0)
                redirected = denying.queue_and_wait(outside.url, timeout=30, max_retries=0)
            assert (0, 1) == (inside.connections, outside.connections), host
            assert {direct.reason, redirected.reason} <= REJECTION_REASONS, host


@pytest.mark.parametrize("address", ["::1", "0:0:0:0:0:0:0:1", "::", "::127.0.0.1", "64:ff9b::7f00:1", "2002:7f00:1::"])
def test_no_socket_is_created_for_an_ipv6_spelling_of_localhost(address: str) -> None:
    with pytest.raises(OSError, match="may not be called"):
        AddressGuard(allow_private=False).socket((socket.AF_INET6, socket.SOCK_STREAM, 0, "", (address, 80)))


def test_name_that_resolves_to_a_private_address_is_rejected(
    clients: Clients, destination: API, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = int(destination.url.rpartition(":")[2])
    real = socket.getaddrinfo

    def resolve(host: Any, *rest: Any, **more: Any) -> Any:
        return real("127.0.0.1" if str(host).endswith(".test") else host, *rest, **more)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    # uvloop would bypass the patched resolver.
    monkeypatch.setitem(sys.modules, "uvloop", None)
    url = f"http://rebound.test:{port}/"
    private = {"allow_private": False}
    for options in (private, {**private, "allow_hosts": ["*.test"]}, {"deny_hosts": ["127.*"]}):
        client = clients(**options)
        assert client.queue_and_wait(url, timeout=10).reason == "address_refused"
        client.close()
    assert destination.calls == []
    assert clients().queue_and_wait(url, timeout=10).ok  # the control


@pytest.mark.parametrize("host", ["ｌocalhost", "①27.0.0.1", "127。0。0。1", "a%2eb", "a%00.api.test", "a\\.api.test"])
def test_ambiguous_host_is_rejected(host: str) -> None:
    with pytest.raises(JobError, match="url: "):
        parse({"url": f"http://{host}/"})


def test_a_denied_address_is_denied_however_it_is_written() -> None:
    guard = AddressGuard(allow_private=True, deny=["[0:0::1]", "10.0.0.0"])
    assert guard.is_host_denied("::1")
    for address in ("::ffff:10.0.0.0", "10.0.0.0", "::1"):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with pytest.raises(OSError, match="may not be called"):
            guard.socket((family, socket.SOCK_STREAM, 0, "", (address, 80)))


def test_field_name_may_be_a_string_enum_member() -> None:
    field = enum.Enum("field", {"URL": "url", "USER": "user_id"}, type=str)
    assert Job(url=VALID_URL, user_id="ada") == parse({field.URL: VALID_URL, field.USER: "ada"})
