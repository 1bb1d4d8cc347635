"""Programs of two versions use one file on one machine: whichever has the engine, the other works through it.

A rollback is not supported here: a file that a newer version has changed is not opened by an older one.
"""

import time
from collections import Counter
from pathlib import Path

import pytest

from ezthrottle_provider import verify_webhook_signature
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api, respond_by_path

from .programs import TIMEOUT_S, TODAY, Client, Programs

SECRETS = "the first secret of two", "the second secret of two"


def work_through(client: Client, url: str, name: str) -> dict[str, list[object]]:
    """Have a client do what its documentation shows; return the jobs that ended, with their results."""
    hook = {"webhook_url": f"{url}/hook-{name}"}
    batch = [
        {"url": f"{url}/get-{name}", "user_id": "anna", "headers": {"Authorization": "Bearer one"}},
        {"url": f"{url}/post-{name}", "method": "POST", "body": {"a": 1}, "idempotent_key": name, **hook},
        {"url": f"{url}/down", "fallback_job": {"url": f"{url}/instead-{name}"}},
    ]
    ids = [accepted["job_id"] for accepted in client.ask("submit_many", batch)]
    [again] = client.ask("submit_many", batch[1:2])
    assert (ids[1], True) == (again["job_id"], again["duplicate"])
    answers = client.ask("results", ids, TIMEOUT_S)
    assert [[200, f"{kind}-{name}", ""] for kind in ("get", "post", "instead")] == answers
    [later] = client.ask("submit_many", [{"url": f"{url}/never", "retry_at": int(time.time() * 1000) + 3_600_000}])
    assert "queued" == client.ask("status", later["job_id"])["status"]
    assert client.ask("cancel", later["job_id"])
    assert [[0, "", "cancelled"]] == client.ask("results", [later["job_id"]], TIMEOUT_S)
    assert later["job_id"] in [job["job_id"] for job in client.ask("list", "failed")]
    return dict(zip(ids, answers, strict=True))


def agree(jobs: dict[str, list[object]], old: Client, new: Client) -> None:
    """Check that both find the same of every job; today's may say more of it."""
    for client in (old, new):
        assert list(jobs.values()) == client.ask("results", list(jobs), TIMEOUT_S)
    for job_id in jobs:
        assert old.ask("status", job_id).items() <= new.ask("status", job_id).items()


@pytest.mark.extended
def test_either_version_works_through_the_engine_of_the_other(programs: Programs, released: Path) -> None:
    options = {"store": "sqlite:///jobs.db", "allow_private": True, "rps": 1_000}
    with api() as called:
        called.always = respond_by_path(down=404)
        old = programs.client(released, **options)
        old.await_start()
        new = programs.client(TODAY, **options)
        new.await_start()
        assert (False, True) == (old.ask("stands_by"), new.ask("stands_by"))
        new.ask("create_webhook_secret", *SECRETS)
        jobs = work_through(old, called.url, "a") | work_through(new, called.url, "b")
        agree(jobs, old, new)
        waits = {"url": f"{called.url}/waits", "retry_at": int(time.time() * 1000) + 500}
        [left] = old.ask("submit_many", [waits])
        old.end()
        until(lambda: not new.ask("stands_by"))
        assert [[200, "waits", ""]] == new.ask("results", [left["job_id"]], TIMEOUT_S)
        old = programs.client(released, **options)
        old.await_start()
        assert old.ask("stands_by")
        assert old.ask("get_webhook_secret") == new.ask("get_webhook_secret")
        jobs |= work_through(old, called.url, "c") | work_through(new, called.url, "d")
        agree(jobs, old, new)
        until(lambda: new.ask("waiting") == 0)
    check(called)


def check(called: API) -> None:
    """Check that each job was called once, and each webhook came once, signed with both secrets."""
    kinds = "get post instead hook".split()
    expected = Counter([f"/{kind}-{name}" for kind in kinds for name in "abcd"] + ["/waits"] + 4 * ["/down"])
    assert expected == Counter(called.paths)
    for call in called.calls:
        if call.path.startswith("/hook"):
            for secret in SECRETS:
                signed = call.headers["X-EZThrottle-Signature"]
                assert (True, "valid") == verify_webhook_signature(call.body, signed, secret)
