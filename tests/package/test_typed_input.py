"""Keys, secrets, names and times as people type and save them: each works, or its error is named."""

import base64
import hmac
import time
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st
from standardwebhooks import Webhook

from ezthrottle_provider.cli import main
from ezthrottle_provider.config import examine
from ezthrottle_provider.config.outbound import examine_outbound
from ezthrottle_provider.errors import JobError
from ezthrottle_provider.internal.request_keys import public_hash, strip_padding
from ezthrottle_provider.outbound.jobs.parsing import parse
from ezthrottle_provider.outbound.webhooks.signatures import (
    SIGNATURE_HEADER,
    sign,
    signed_id,
    try_verify_with_secrets,
    verify_webhook_signature,
)

pytestmark = pytest.mark.unit

KEY = "whsec_" + base64.b64encode(bytes(range(7, 231, 7))).decode()  # ends with "="
FILES = [
    f"{KEY}\n".encode(),
    f'"{KEY}"\r\n'.encode(),
    f"'{KEY}' ".encode(),
    f"{KEY}\r\n".encode("utf-8-sig"),
    f"\ufeff{KEY}\r\n".encode("utf-16-le"),
    f"\ufeff{KEY}".encode("utf-16-be"),
]


def signed(secret: bytes) -> dict[str, str]:
    return dict(sign(b"{}", [secret], message_id="msg_1", now=time.time()))


# Keys


@pytest.mark.parametrize("file", FILES)
def test_a_key_has_one_hash_however_it_was_saved(file: bytes) -> None:
    assert f"{public_hash(KEY.encode())}\n" == CliRunner().invoke(main, ["hash-key"], input=file).output


@pytest.mark.parametrize(
    "form", ["API_KEY={}", 'export KEY="{}"', "$key = '{}'", "X-API-Key: {}", "{} # acme", "“{}”", '"{}",', "{}\u200b"]
)
def test_a_key_with_surrounding_text_is_hashed_only_with_force(form: str) -> None:
    rejected, forced = (
        CliRunner().invoke(main, ["hash-key", *force], input=form.format(KEY)) for force in ([], ["--force"])
    )
    assert (2, "", 0) == (rejected.exit_code, rejected.stdout, forced.exit_code)
    assert "pass the key alone" in rejected.stderr and "Warning" in forced.stderr
    assert KEY[6:20] not in rejected.output + forced.output


@given(st.binary().filter(lambda key: b"\0" not in key))
def test_strip_padding_returns_a_substring_of_its_input(key: bytes) -> None:
    assert strip_padding(key) in key


@pytest.mark.parametrize("file", FILES)
def test_padding_is_reported_where_it_changes_a_secret(file: bytes) -> None:
    inbound = examine({}, environ={}, secret=file)
    outbound = examine_outbound({}, environ={}, encryption_key=file, webhook_secret=file)
    padded = [warning.key for warning in (*inbound.warnings, *outbound.warnings) if warning.id == "W007"]
    assert ["inbound.secret", "outbound.encryption_key"] == padded


# Webhook secrets


@pytest.mark.parametrize("file", [*FILES, KEY.rstrip("=").encode()])
def test_sender_and_receiver_agree_however_each_saved_the_secret(file: bytes) -> None:
    for sender, receiver in ((file, KEY), (KEY.encode(), file), (KEY.encode(), file.decode("cp1252"))):
        headers = signed(sender)
        assert (True, "valid") == verify_webhook_signature(b"{}", headers[SIGNATURE_HEADER], receiver)
        assert "msg_1" == signed_id(headers, b"{}", [receiver])
        assert (False, "signature_mismatch") == verify_webhook_signature(b"{}", headers[SIGNATURE_HEADER], KEY[:-2])
    Webhook(KEY).verify(b"{}", signed(file))


@pytest.mark.parametrize("file", FILES)
def test_the_first_signature_is_made_with_the_secret_as_given(file: bytes) -> None:
    header = dict(sign(b"{}", [file], message_id="msg_1", now=7))[SIGNATURE_HEADER]
    assert header.startswith(f"t=7,v1={hmac.digest(file, b'7.{}', 'sha256').hex()},")


@pytest.mark.parametrize(("secret", "guess"), [("", b""), ("\n", b""), ('""', b""), ("==", b""), (KEY, b"w")])
def test_neither_an_empty_secret_nor_one_letter_of_a_secret_is_accepted(secret: str, guess: bytes) -> None:
    now = int(time.time())
    header = f"t={now},v1={hmac.digest(guess, b'%d.{}' % now, 'sha256').hex()}"
    assert not try_verify_with_secrets(b"{}", header, secret)[0]


# Config files


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_a_config_from_notepad_or_powershell_is_read(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "ezthrottle.toml"
    path.write_text("# für alle\nmax_wait = 7\n", encoding=encoding, newline="\r\n")
    result = CliRunner().invoke(main, ["check", str(path)])
    assert 0 == result.exit_code, result.output
    assert f"{path}:2" in result.output


@pytest.mark.parametrize(
    ("header", "advice"),
    [
        ("[outbound.destinations.api.example.com]", 'destinations."api.example.com"'),
        ("[outbound.destinations.www.budget.com]", 'destinations."www.budget.com"'),  # budget is also a key
        ("[outbound.destinations.10.0.0.1]", 'destinations."10.0.0.1"'),
        ("[outbound.apis.my.api]", 'apis."my.api"'),
        ("[inbound.customers.acme.com]", 'customers."acme.com"'),
        ("[inbound.tiers.v1.2]", 'tiers."v1.2"'),
        ("[outbound.destinations.*.example.com]", "needs quotes"),
        ("[outbound.destinations.localhost:8000]", "needs quotes"),
        ("[inbound.customers.Müller]", "needs quotes"),
        ("inbound.customers.acme corp = {}", "needs quotes"),
    ],
)
def test_a_name_that_needs_quotes_is_reported_with_its_line(tmp_path: Path, header: str, advice: str) -> None:
    path = tmp_path / "ezthrottle.toml"
    path.write_text(f"\n{header}\n", encoding="utf-8")
    first = (examine_outbound if "outbound" in header else examine)(path, environ={}).problems[0]
    assert advice in first.message
    assert f"{path}:2" == first.place


def test_a_variable_needs_the_file_to_spell_a_host_with_dots() -> None:
    environ = {"EZTHROTTLE_OUTBOUND_DESTINATIONS__API_EXAMPLE_COM__RPS": "5"}
    [warning] = examine_outbound({}, environ=environ).warnings
    assert 'does not match "api.example.com"' in warning.message
    assert () == examine_outbound({"destinations": {"api.example.com": {}}}, environ=environ).warnings


# Times


@pytest.mark.parametrize("name", ["execute_before", "retry_at"])
def test_a_timestamp_is_accepted_only_in_seconds_or_milliseconds(name: str) -> None:
    def read(value: object) -> object:
        return getattr(parse({"url": "https://api.example.com", name: value}), name)

    assert {1_797_854_284_000} == {read(1_797_854_284 * per_second) for per_second in (1, 1000)}
    assert [0, 1, 2**50, 2**53] == [read(sentinel) for sentinel in (0, 1, 2**50, 2**53)]
    for duration in (5, 2.5, "5000", 7 * 86_400_000):
        with pytest.raises(JobError, match=f"{name}: .* not a duration"):
            read(duration)
    for per_second in (10**6, 10**9):
        with pytest.raises(JobError, match=f"{name}: .* seconds or milliseconds"):
            read(1_797_854_284 * per_second)
