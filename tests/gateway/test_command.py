"""The commands around the gateway: its start, shared keys, the usage report and the check of its config."""

import asyncio
import json
import signal
import sys
from pathlib import Path

import httpx
import pytest
from click.testing import CliRunner, Result

from ezthrottle_provider.cli import main
from ezthrottle_provider.cli.common.stores import open_keyrings
from ezthrottle_provider.ledger.file_report import forget_in_file
from ezthrottle_provider.ledger.file_store import FileStore
from ezthrottle_provider.ledger.ledger import Ledger
from testsupport.helpers import until
from testsupport.inbound.usage_rows import ledger_row
from testsupport.redis_servers import RedisServer
from testsupport.servers import create_key, gateway

from .harness import OLLAMA, GatewayHarness


def ezthrottle(line: str) -> Result:
    return CliRunner().invoke(main, line.split())


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, state_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("logging.basicConfig", lambda **options: None)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("", "pass --slots"),
        ("--keys", "keys create"),
        ("--user-header X-User", "trusted_proxies"),
        ("a:1", "write it as"),
    ],
)
async def test_a_startup_error_says_what_to_do(harness: GatewayHarness, options: str, message: str) -> None:
    result = await asyncio.to_thread(
        ezthrottle, f"gateway {(await harness.upstream(probe_responses=OLLAMA)).url} {options}"
    )
    assert (2, True) == (result.exit_code, message in result.output), result.output


def test_a_missing_extra_is_named_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "ezthrottle_provider.gateway.server")
    monkeypatch.setitem(sys.modules, "uvicorn.loops.auto", None)
    hint = (
        "Install the extra from your clone or its git URL: "
        'pip install "/path/to/clone[gateway]", or "ezthrottle-provider[gateway] @ git+URL"'
    )
    expected = f"Error: the package uvicorn.loops.auto is missing. {hint}\n"
    assert expected == ezthrottle("gateway http://127.0.0.1:1").output


def test_gateways_on_one_redis_share_keys_and_revocations(store_server: RedisServer, monkeypatch) -> None:
    def valid() -> list[bool]:
        return [[*open_keyrings(None)][-1].customer(key) is not None for key in (early[1], late[1])]

    early = ezthrottle("keys create anna").stdout.split()
    for name, value in {"REDIS_URL": store_server.url, "NAMESPACE": store_server.fresh_namespace()}.items():
        monkeypatch.setenv(f"EZTHROTTLE_{name}", value)
    late = ezthrottle("keys create ben").stdout.split()
    first_folder = Path.cwd()
    assert 2 == len(next(open_keyrings(None)).entries())  # where `ezthrottle serve` looks
    Path("other").mkdir()
    monkeypatch.chdir("other")
    assert [True, True] == valid()
    assert 0 == ezthrottle(f"keys revoke {early[3]}").exit_code
    monkeypatch.chdir(first_folder)
    assert [False, True] == valid()
    assert None is next(open_keyrings(None)).customer(early[1])


def test_keys_are_created_and_revoked_for_the_server_while_redis_is_down(closed_url: str, monkeypatch) -> None:
    monkeypatch.setenv("EZTHROTTLE_REDIS_URL", closed_url.replace("http", "redis").rstrip("/"))
    created = ezthrottle("keys create anna")
    _, key, _, key_id = created.stdout.split()
    assert (0, True) == (created.exit_code, "Warning: gateways" in created.stderr)
    assert key_id in ezthrottle("keys list").stdout
    assert 2 == ezthrottle(f"keys revoke {key_id}").exit_code, "the gateways still accept it"
    assert None is next(open_keyrings(None)).customer(key)


def test_usage_has_a_column_for_tokens_once_there_are_some() -> None:
    ledger = Ledger(FileStore(Path("usage.db").absolute()), clock=lambda: 0)
    ledger.add_usage(ledger_row("id:ben", 1, tier="default"))
    ledger.flush()
    assert "tokens" not in ezthrottle("usage --db usage.db").output
    for _ in range(2):
        ledger.add_usage(ledger_row("id:anna", 1, tier="default"))
        ledger.add_usage(ledger_row("id:anna", 21, unit="tokens", tier="default"))
        ledger.close()
    assert [42, 0] == [row["tokens"] for row in json.loads(ezthrottle("usage --db usage.db --json").stdout)]
    assert ",id:anna,default,2,0,0.0,42\n" in ezthrottle("usage --db usage.db --csv").output
    assert ["total", "3", "0", "0.0", "42"] == ezthrottle("usage --db usage.db").stdout.split()[-5:]
    assert 2 == forget_in_file("usage.db", "id:anna")


@pytest.mark.parametrize(("line", "option"), [('tiers.pro.quota = "9 tokens/hour"', ""), ("", "--gateway")])
def test_a_gateway_config_passes_a_strict_check(line: str, option: str) -> None:
    Path("ezthrottle.toml").write_text(f"[inbound]\nmax_wait = 600\ntiers.pro.weight = 4\n{line}")
    assert 0 == ezthrottle(f"check --strict {option}").exit_code


@pytest.mark.extended
async def test_two_gateways_share_state_and_follow_commands_and_sighup(
    harness: GatewayHarness, store_server: RedisServer, tmp_path: Path
) -> None:
    def check(url: str) -> None:
        def status(server) -> int:
            return httpx.post(f"{server.url}/api/chat", headers={"X-API-Key": key}).status_code

        config = f'[inbound]\nredis_url = "{store_server.url}"\nsecret = "{"s" * 32}"\n'
        config += f'namespace = "{store_server.fresh_namespace()}"\n'
        (other := tmp_path / "other").mkdir()
        for folder in (tmp_path, other):
            (folder / "ezthrottle.toml").write_text(config + 'tiers.default.quota = "1/hour"')
        key = create_key(tmp_path, "anna")
        options = (url, "--keys", "--slots", 2)
        with gateway(tmp_path, *options) as first, gateway(other, *options) as second:
            assert 200 == status(first)
            until(lambda: status(second) == 429)
            assert 0 == ezthrottle("off").exit_code
            until(lambda: status(second) == 200)
            assert 0 == ezthrottle("on").exit_code
            until(lambda: status(second) == 429)
            (other / "ezthrottle.toml").write_text(config)
            second.process.send_signal(signal.SIGHUP)
            until(lambda: status(second) == 200)
            assert 0 == ezthrottle("forget anna").exit_code
            until(lambda: status(second) == 401)
            assert ["127.0.0.1"] == [one.laddr.ip for one in first.process.net_connections() if one.status == "LISTEN"]

    await asyncio.to_thread(check, (await harness.upstream(probe_responses=OLLAMA)).url)
