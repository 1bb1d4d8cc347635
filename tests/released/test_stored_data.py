"""Stores of a released commit open whole: today's commands and clients find every job, and finish it as it did.

``write_stored_data.py`` made the folders, and says how another commit gets one.
"""

import json
import sqlite3
import time
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import msgspec
import pytest
import redis
from click.testing import CliRunner

from ezthrottle_provider import verify_webhook_signature
from ezthrottle_provider.cli import main
from ezthrottle_provider.errors import EZThrottleError
from tests.released.stored_data import OPERATOR, Place, answer, calls_of, end_of, jobs_in, load, proceed
from testsupport.outbound.fake_api import API, api
from testsupport.redis_servers import RedisServer
from testsupport.releases import FIRST, LATEST

HERE = Path(__file__).parent
FOLDERS = sorted(path.parent for path in HERE.glob("*/*/recorded.json.gz"))


def name_of(folder: Path) -> str:
    return f"{folder.parent.name}/{folder.name}"


def quick_with(*names: str) -> pytest.MarkDecorator:
    """Run a test that starts a process with these stores, and in `make test-extended` with the others."""
    stores = [pytest.param(one, marks=() if name_of(one) in names else pytest.mark.extended) for one in FOLDERS]
    return pytest.mark.parametrize("stored", stores, indirect=True, ids=name_of)


class Stored(NamedTuple):
    """The stores of a released commit, the facts that it recorded, and the API that their jobs call."""

    place: Place
    recorded: dict[str, Any]
    destination: API


@pytest.fixture(params=FOLDERS, ids=name_of)
def stored(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Stored]:
    """Each store of each released commit as it was left, in the current folder."""
    server = request.getfixturevalue("own_server").url if request.param.name == "redis" else ""
    monkeypatch.chdir(tmp_path)
    with api() as destination:
        destination.always = answer(ready=True)
        place, recorded = load(request.param, tmp_path, api=destination.url, server=server)
        if server and time.time() < recorded["written_at"]:
            pytest.skip("the clock of this machine is behind the day of this data, and a Redis has no other")
        yield Stored(place, recorded, destination)


def ezthrottle(*arguments: str) -> str:
    done = CliRunner().invoke(main, arguments)
    assert 0 == done.exit_code, done.output
    return done.stdout


def test_every_job_is_found_with_its_status_and_its_result(stored: Stored) -> None:
    with stored.place.client() as client:
        assert stored.recorded["jobs"] == jobs_in(client)
    shown = ezthrottle("jobs", "show", stored.recorded["own"]["operator"])
    assert [] == [route for route in stored.recorded["routes"] if route not in shown]


def test_an_idempotency_key_still_names_its_job(stored: Stored) -> None:
    known = stored.recorded["known"]
    with stored.place.client() as client:
        status = client.status(known["job_id"]).status
        assert {"job_id": known["job_id"], "status": status, "duplicate": True} == client.submit_job(**known["job"])
        assert known["job_id"] != client.submit_job(**{**known["job"], "idempotent_key": "another"})["job_id"]


def test_usage_counts_are_the_same(stored: Stored) -> None:
    assert stored.recorded["usage"] == json.loads(ezthrottle("jobs", "usage", "--json"))
    recorded = stored.recorded["inbound_usage"]
    rows = json.loads(ezthrottle("usage", "--json"))
    assert recorded == [{key: row[key] for key in old} for old, row in zip(recorded, rows, strict=True)]


def released(call: list[Any]) -> list[Any]:
    """Return a call as the released commit made it: with U+FFFD in a binary webhook, and the id of the job on it."""
    method, path, headers, body = call
    if "body_encoding" in body:
        result = json.loads(body.encode("latin-1"))
        content = b64decode(result["response"]["body"])
        result["response"] |= {"body": content.decode("utf-8", "replace")}
        del result["response"]["body_encoding"]
        body = msgspec.json.encode(result).decode("latin-1")
    return [method, path, [header for header in headers if header[0] != "webhook-id"], body]


@pytest.mark.slow
@quick_with(f"{FIRST}/sqlite", "d84a26c/redis", f"{LATEST}/sqlite-plaintext")
def test_each_waiting_job_runs_once_and_ends_as_with_the_released_commit(stored: Stored) -> None:
    place, recorded, destination = stored
    proceed(place, recorded["own"]["operator"])

    assert sorted(map(released, recorded["calls"])) == sorted(map(released, calls_of(destination)))
    with place.client() as client:
        jobs = jobs_in(client)
    assert recorded["ends"] == {job_id: end_of(jobs[job_id]) for job_id in recorded["ends"]}
    signed = {call.path: call for call in destination.calls if "X-EZThrottle-Signature" in call.headers}
    assert recorded["secrets"].keys() == signed.keys()
    for path, secrets in recorded["secrets"].items():
        header = signed[path].headers["X-EZThrottle-Signature"]
        now = time.time() - place.behind_s
        assert len(secrets) == header.count("v1=")
        for secret in secrets:
            assert (True, "valid") == verify_webhook_signature(signed[path].body, header, secret, now=now)


@pytest.mark.slow
@quick_with(f"{LATEST}/redis")
@pytest.mark.usefixtures("state_dir")
def test_the_same_tenants_may_use_the_server_and_nobody_else(stored: Stored) -> None:
    keys = stored.recorded["keys"]
    own = stored.recorded["own"]
    with stored.place.serve() as url, httpx.Client(base_url=url, timeout=60, verify=False) as server:

        def look(key: str, job_id: str) -> int:
            return server.get(f"/jobs/{job_id}", headers={"x-api-key": key}).status_code

        assert [200, 404, 404] == [look(keys["acme"], own[whose]) for whose in ("acme", "globex", "operator")]
        assert [200, 404, 404] == [look(keys["globex"], own[whose]) for whose in ("globex", "acme", "operator")]
        assert 200 == look(OPERATOR, own["operator"])
        assert [401, 401] == [look(key, own["acme"]) for key in (keys["former"], "ezt_made-up")]
        assert 429 == look(keys["initech"], own["initech"]), "its quota was used up before"


# Controls: the same assertions fail when a part of the stored data is lost or altered.

Check = Callable[[Stored], None]
LOST_IN_FILES: dict[Check, list[str]] = {
    test_every_job_is_found_with_its_status_and_its_result: [
        "DELETE FROM jobs WHERE id = (SELECT min(id) FROM jobs)",
        "UPDATE jobs SET at = at + 1",
        "UPDATE ends SET tries = tries + 1",
        "UPDATE ends SET answer = x'00'",
        "UPDATE todo SET due = due + 1 WHERE due > 9",
        "DELETE FROM children",
        "DELETE FROM attempts",
    ],
    test_an_idempotency_key_still_names_its_job: [
        "DELETE FROM keys",
        "UPDATE meta SET value = x'00' WHERE name = 'salt'",
    ],
    test_usage_counts_are_the_same: ["DELETE FROM usage"],
}
LOST_IN_A_REDIS: dict[Check, list[str]] = {
    test_every_job_is_found_with_its_status_and_its_result: ["ends", "states", "children", "notes"],
    test_an_idempotency_key_still_names_its_job: ["known"],
    test_usage_counts_are_the_same: ["usage"],
}


def each(losses: dict[Check, list[str]]) -> list[Any]:
    return [pytest.param(lost, check, id=lost) for check, found in losses.items() for lost in found]


def change(stored: Stored, statement: str) -> None:
    with closing(sqlite3.connect(stored.place.folder / "jobs.db", isolation_level=None)) as file:
        assert file.execute(statement).rowcount


@pytest.mark.parametrize("stored", [HERE / FIRST / "sqlite"], indirect=True, ids=["sqlite"])
@pytest.mark.parametrize(("statement", "check"), each(LOST_IN_FILES))
def test_a_loss_in_a_file_is_noticed(stored: Stored, statement: str, check: Check) -> None:
    change(stored, statement)
    with pytest.raises((AssertionError, EZThrottleError)):
        check(stored)


@pytest.mark.extended
@pytest.mark.parametrize("stored", [HERE / FIRST / "redis"], indirect=True, ids=["redis"])
@pytest.mark.parametrize(("lost", "check"), each(LOST_IN_A_REDIS))
def test_a_loss_in_a_redis_is_noticed(stored: Stored, own_server: RedisServer, lost: str, check: Check) -> None:
    assert 1 == redis.Redis.from_url(own_server.url).delete(f"ez:{{released/jobs}}:{lost}")
    with pytest.raises((AssertionError, EZThrottleError)):
        check(stored)


@pytest.mark.extended
@pytest.mark.parametrize("stored", [HERE / FIRST / "sqlite"], indirect=True, ids=["sqlite"])
@pytest.mark.parametrize(
    "statement",
    [
        pytest.param("UPDATE todo SET mark = 0 WHERE mark = 1", id="a call that may have been made is made again"),
        pytest.param("DELETE FROM meta WHERE name = 'webhook-secrets'", id="webhooks are not signed"),
    ],
)
def test_a_loss_that_changes_calls_is_noticed(stored: Stored, statement: str) -> None:
    change(stored, statement)
    with pytest.raises(AssertionError):
        test_each_waiting_job_runs_once_and_ends_as_with_the_released_commit(stored)


@pytest.mark.extended
@pytest.mark.parametrize("stored", [HERE / FIRST / "sqlite"], indirect=True, ids=["sqlite"])
def test_a_key_that_was_lost_is_noticed(stored: Stored) -> None:
    (stored.place.folder / "jobs.db.keys").write_text("[]")
    with pytest.raises(AssertionError):
        test_the_same_tenants_may_use_the_server_and_nobody_else(stored)
