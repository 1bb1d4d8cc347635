"""Every client keeps one contract (``contract.py``), wherever its engine runs and whichever store it has."""

import inspect
import re
import time
from pathlib import Path
from typing import Any

import pytest

from ezthrottle_provider import AsyncEZThrottle, EZThrottle
from tests.outbound.jobs.backends.contract import NEVER, Contract
from tests.outbound.jobs.backends.deployments import deployed, everywhere
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients, stores

LONG_RUNS = [pytest.param(seed, 4, seed % 2 == 1, marks=pytest.mark.extended) for seed in (1, 2)]
# Each of these replaces one method of a client.
FAULTS = {
    "list": lambda client: lambda *args, **kwargs: EZThrottle.list(client, *args, **kwargs)[:3],
    "submit_job": lambda client: lambda **job: {**EZThrottle.submit_job(client, **job), "status": "queued"},
    "cancel": lambda client: lambda job_id: EZThrottle.cancel(client, job_id) or True,
}


@pytest.mark.slow
@everywhere
@pytest.mark.parametrize(("seed", "rounds", "is_async"), [(0, 2, False), *LONG_RUNS])
def test_a_client_keeps_the_contract(
    store_config: dict[str, Any], role: str, tmp_path: Path, destination: API, seed: int, rounds: int, is_async: bool
) -> None:
    with deployed(store_config, role, tmp_path, is_async=is_async) as client:
        Contract(client, role, destination, seed).run(rounds)


@pytest.mark.parametrize("method", FAULTS)
def test_control_a_client_with_one_fault_breaks_the_contract(client: EZThrottle, destination: API, method: str) -> None:
    setattr(client, method, FAULTS[method](client))
    with pytest.raises(AssertionError):
        Contract(client, "embedded", destination, seed=0).run(2)


def test_the_contract_uses_every_public_member_of_the_clients() -> None:
    public = {name for name in (*dir(EZThrottle), *dir(AsyncEZThrottle)) if not name.startswith("_")}
    assert set() == public - set(re.findall(r"self\.client\.(\w+)", inspect.getsource(Contract)))


@everywhere
@pytest.mark.extended
def test_lists_reach_beyond_ten_thousand_jobs(
    store_config: dict[str, Any], role: str, tmp_path: Path, destination: API
) -> None:
    job = {"url": destination.url, "retry_at": NEVER}
    with deployed(store_config, role, tmp_path) as client:
        oldest = client.submit_job(**job)["job_id"]
        for _ in range(5):
            assert 2_001 == client.cancel_many([one["job_id"] for one in client.submit_many([job] * 2_001)])

        assert [oldest] == [one.job_id for one in client.list("queued")]
        assert 10_000 == len(client.list(limit=10_000))
        if role == "tenant":
            with pytest.raises(ValueError, match="at most 10000"):
                client.list(limit=20_000)
        else:
            assert 10_006 == len(client.list(limit=20_000))


@stores("sqlite", "redis")
def test_lists_go_by_creation_and_skip_deleted_jobs(client: EZThrottle, destination: API) -> None:
    job = {"url": destination.url, "retry_at": NEVER}
    older, newer = (one["job_id"] for one in client.submit_many([job] * 2))
    client.cancel(newer)
    client.queue_and_wait(destination.url, user_id=17, timeout=60)
    client.forget(17)
    client.cancel(older)
    assert [newer, older] == [one.job_id for one in client.list("failed")]
    assert [newer] == [one.job_id for one in client.list(limit=1)]


def test_a_peer_lists_more_than_a_thousand_jobs(client: EZThrottle, clients: Clients, destination: API) -> None:
    client.submit_many([{"url": destination.url, "retry_at": NEVER}] * 1_001)
    assert 1_001 == len(clients().list(limit=2_000))


def test_a_peers_job_keeps_its_regions(client: EZThrottle, clients: Clients, destination: API) -> None:
    job: dict[str, Any] = {"regions": ["fra", "iad"], "execution_mode": "race", "timeout": 60}
    own, peers = (one.queue_and_wait(destination.url, **job) for one in (client, clients()))
    assert (own.status_code, own.reason) == (peers.status_code, peers.reason)


@pytest.mark.extended
def test_a_peer_submits_as_much_as_the_owner(client: EZThrottle, clients: Clients, destination: API) -> None:
    job = {"url": destination.url, "method": "PUT", "body": bytes(10**7), "retry_at": NEVER}
    assert 6 == len(clients().submit_many([job] * 6))


@pytest.mark.extended
def test_hundreds_of_waits_block_no_other_call_of_a_peer(
    client: EZThrottle, clients: Clients, destination: API
) -> None:
    peer = clients()
    for receipt in peer.submit_many([{"url": destination.url, "retry_at": NEVER}] * 250):
        peer._backend.listen(receipt["job_id"], lambda event: None)
    assert peer.queue_and_wait(destination.url, retry_at=time.time() + 1.5, timeout=60).ok
