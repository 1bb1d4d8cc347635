"""A client of another process's SQLite store is never refused over a setting that it did not make."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.cli.common.stores import open_client
from ezthrottle_provider.config.outbound import load_outbound
from ezthrottle_provider.errors import StoreInUseError
from ezthrottle_provider.outbound.http.models import Failure
from ezthrottle_provider.outbound.jobs.parsing import parse
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients

pytestmark = pytest.mark.slow


@pytest.fixture
def bare_clients(store_config: dict[str, Any], destination: API) -> Iterator[Clients]:
    """A factory of clients that set only the store and what the test passes."""
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(EZThrottle(**store_config, **options))


def call_directly(client: EZThrottle, url: str) -> int | str:
    response = client.call(parse({"url": url}), timeout=60)
    return response.reason if isinstance(response, Failure) else response.status


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"encryption_key": "k" * 32, "webhook_secret": "s" * 32},
        {"allow_hosts": ["127.0.0.1"], "deny_hosts": ["a.example"]},
        {"allow_private": False, "destinations": {"127.0.0.1": {"allow_private": True}}},
    ],
    ids=["allow_private", "secrets", "hosts", "destination"],
)
def test_peer_inherits_private_address_access_from_the_owner(
    clients: Clients, bare_clients: Clients, destination: API, settings: dict[str, Any]
) -> None:
    clients(**settings)
    for options in ({}, {"idle": True}, {"config": load_outbound()}):
        peer = bare_clients(**options)
        assert peer.queue_and_wait(destination.url, timeout=60).ok
        assert 200 == call_directly(peer, destination.url)


@pytest.mark.parametrize(
    "settings",
    [
        {"allow_private": False},
        {"allow_hosts": ["a.example"]},
        {"deny_hosts": ["localhost"]},
        {"deny_hosts": ["127.0.0.1", "[::1]"]},
    ],
)
def test_peer_cannot_reach_private_address_forbidden_to_the_owner(
    clients: Clients, bare_clients: Clients, destination: API, settings: dict[str, Any]
) -> None:
    clients(**settings)
    assert "address_refused" == call_directly(bare_clients(), destination.url.replace("127.0.0.1", "localhost"))


def test_inherited_private_address_access_ends_when_the_owner_closes(
    clients: Clients, bare_clients: Clients, destination: API
) -> None:
    owner = clients()
    peer = bare_clients()
    assert 200 == call_directly(peer, destination.url)
    owner.close()
    assert "address_refused" == peer.queue_and_wait(destination.url, timeout=60).reason
    assert "address_refused" == call_directly(peer, destination.url)


def test_a_client_that_forbids_private_addresses_in_any_source_is_refused(
    client: EZThrottle, bare_clients: Clients, destination: API, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "strict.toml"
    file.write_text("[outbound]\nallow_private = false\n")
    with open_client(str(file), f"sqlite:///{client.store_path}") as cli_client:
        peers = [cli_client, bare_clients(config=file), bare_clients(config={"allow_private": False})]
        monkeypatch.setenv("EZTHROTTLE_OUTBOUND_ALLOW_PRIVATE", "false")
        peers.append(bare_clients())

        for peer in peers:
            # The command's client is idle, so it has a handle.
            getattr(peer._backend, "target", peer._backend).retry_timeout_s = 0.0
            with pytest.raises(StoreInUseError, match="allow_private"):
                peer.submit_job(url=destination.url)
            assert "address_refused" == call_directly(peer, destination.url)


def test_a_worker_without_a_config_stands_by_and_logs_what_a_takeover_changes(
    client: EZThrottle, caplog: pytest.LogCaptureFixture
) -> None:
    with open_client(None, f"sqlite:///{client.store_path}") as worker:
        assert 0 == worker.waiting
    assert "allow_private; if this process takes over" in caplog.text
