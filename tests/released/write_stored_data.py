"""Write the stores that users of a released commit have, for the tests beside this file.

    python -m tests.released.write_stored_data COMMIT

runs the source of that commit and makes ``tests/released/COMMIT``. Add this folder: the tests find it by themselves.
"""

import json
import os
import re
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx

import ezthrottle_provider
from ezthrottle_provider import EZThrottle
from tests.released.stored_data import (
    DESTINATION,
    OPERATOR,
    STORES,
    Place,
    answer,
    calls_of,
    end_of,
    jobs_in,
    proceed,
    read,
    save,
)
from testsupport.helpers import until
from testsupport.outbound.fake_api import API, api
from testsupport.redis_servers import OwnServer, find_server
from testsupport.releases import run, source_of

__all__ = ["write"]

TENANTS = {"acme": "pro", "globex": "", "initech": "trial", "former": ""}
SECRETS = ["the-first-secret-of-webhooks", "the-second-secret-of-webhooks"]
SECRET_OF_ACME = "the-only-secret-of-acme"
SECRET_OF_RECEIVER = "the-own-secret-of-a-receiver"
CENTURY_MS = 100 * 365 * 86_400_000  # no clock of a test comes so far


def write(kind: str, target: Path) -> None:
    """Use a new store of one of ``STORES`` as users do, and keep it in ``target``."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        server = stack.enter_context(OwnServer(find_server())).url if kind == "redis" else ""
        destination = stack.enter_context(api())
        destination.always = answer(ready=False)
        place = Place.make(folder, kind, api=destination.url, server=server)

        keys = {tenant: make_key(place, tenant, tier) for tenant, tier in TENANTS.items()}
        place.run("keys", "revoke", keys["former"]["id"])
        with place.serve() as url:
            own = use_server(url, keys, destination)
        with place.client() as client:
            known = submit_waiting_jobs(client)
            jobs = jobs_in(client)
        recorded = {
            "written_at": time.time(),
            "secrets": {
                "/hook": SECRETS,
                "/deaf": SECRETS,
                "/acme-hook": [SECRET_OF_ACME],
                "/event": [SECRET_OF_RECEIVER],
            },
            "keys": {tenant: key["key"] for tenant, key in keys.items()},
            "own": own,
            "known": known,
            "jobs": jobs,
            "routes": re.findall(r"^try \d+ +(.+)$", place.run("jobs", "show", own["operator"]), re.MULTILINE),
            "usage": json.loads(place.run("jobs", "usage", "--json")),
            "inbound_usage": json.loads(place.run("usage", "--json")),
        }
        kept = read(place, server)

        # Later commits have to finish these jobs as this one does.
        destination.always = answer(ready=True)
        destination.calls.clear()
        proceed(place, own["operator"])
        recorded["calls"] = calls_of(destination)
        with place.client() as client:
            recorded["ends"] = {job_id: end_of(facts) for job_id, facts in jobs_in(client).items() if job_id in jobs}
        save(kept, recorded, target)


def make_key(place: Place, tenant: str, tier: str) -> dict[str, str]:
    """Create an API key; returns it with its id."""
    printed = place.run("keys", "create", tenant, "--tier", tier)
    return dict(line.split() for line in printed.splitlines())


def use_server(url: str, keys: Mapping[str, Mapping[str, str]], destination: API) -> dict[str, str]:
    """Have the operator and the tenants of a server submit jobs that end; returns a job of each."""
    with EZThrottle(OPERATOR, url=url) as operator, EZThrottle(keys["acme"]["key"], url=url) as acme:
        operator.create_webhook_secret(*SECRETS)
        acme.create_webhook_secret(SECRET_OF_ACME)

        def submit(client: EZThrottle, path: str, **job: Any) -> str:
            job_id: str = client.submit_job(url=f"{DESTINATION}/{path}", **job)["job_id"]
            return job_id

        charge = submit(
            operator,
            "charge?currency=eur",
            method="POST",
            headers={"Authorization": "Bearer of-anna", "X-Order": "17"},
            body=bytes(range(256)),
            user_id="anna",
            priority=7,
            metadata={"order": 17, "items": ["tea", "Käse"]},
            idempotent_key="order-17",
            webhook_url=f"{DESTINATION}/hook",
        )
        submit(operator, "report", webhook_url=f"{DESTINATION}/deaf")
        missing = submit(operator, "missing", user_id="ben")
        submit(operator, "broken", method="POST", body={"amount": 5})
        submit(
            operator, "main", fallback_job={"url": f"{DESTINATION}/spare"}, on_success={"url": f"{DESTINATION}/next"}
        )
        operator.cancel(submit(operator, "never", retry_at=CENTURY_MS))
        submit(operator, "busy", user_id="anna", max_retries=100)
        submit(acme, "busy/acme", max_retries=100, webhook_url=f"{DESTINATION}/acme-hook")
        own = {"operator": charge, "acme": submit(acme, "acme", webhook_url=f"{DESTINATION}/acme-hook")}
        operator.wait(missing, timeout=10)
        operator.retry(missing)  # from here on the store keeps the count of its first call apart
        until(lambda: {"/hook", "/deaf", "/busy", "/busy/acme", "/next", "/acme-hook"} <= set(destination.paths))
        until(lambda: 2 == destination.paths.count("/missing"))
    for tenant in ("globex", "initech"):
        job = {
            "user_id": "cleo",
            "url": f"{DESTINATION}/{tenant}",
            "method": "GET",
            "webhook_url": f"{DESTINATION}/hook",
            "idempotent_key": tenant,
        }
        headers = {"x-api-key": keys[tenant]["key"]}
        own[tenant] = httpx.post(f"{url}/jobs", json=job, headers=headers).raise_for_status().json()["job_id"]
        httpx.get(f"{url}/jobs/{own[tenant]}", headers=headers).raise_for_status()  # it uses up the quota of initech
    until(lambda: 3 == destination.paths.count("/hook"))
    with EZThrottle(OPERATOR, url=url) as operator:
        operator.submit_job(url=f"{DESTINATION}/endless", method="POST")
        until(lambda: "/endless" in destination.paths)  # the server stops before the answer comes
    return own


def submit_waiting_jobs(client: EZThrottle) -> dict[str, Any]:
    """Submit jobs and make none of their calls; returns the job with an idempotency key, and its id."""
    now_ms = int(time.time() * 1000)
    known = {"url": f"{DESTINATION}/known", "method": "POST", "body": "once", "idempotent_key": "order-18"}
    batch = [
        {"url": f"{DESTINATION}/batch/{number}", "method": "PUT", "body": {"number": number}, "user_id": "dora"}
        for number in range(3)
    ]
    client.submit_many(batch)
    client.submit_job(url=f"{DESTINATION}/too-late", execute_before=now_ms + 1)
    client.submit_job(url=f"{DESTINATION}/priced", cost={"tokens": 1_200})
    client.submit_many(
        {"url": f"{DESTINATION}/ordered/{number}", "order_key": "order-19", "order_stops": True} for number in range(3)
    )
    client.submit_job(url=f"{DESTINATION}/told", webhook_url=f"{DESTINATION}/hook", webhook_headers={"X-Token": "1"})
    receiver = {"url": f"{DESTINATION}/event", "secret": SECRET_OF_RECEIVER, "headers": {"X-Token": "2"}}
    client.send_event(receiver, "invoice.paid", {"invoice": 17}, idempotent_key="invoice-17")
    client.submit_job(url=f"{DESTINATION}/later", retry_at=now_ms + 2000, execute_before=now_ms + 3_600_000)
    client.submit_job(
        url=f"{DESTINATION}/main",
        fallback_job={"url": f"{DESTINATION}/unpaid", "on_failure": {"url": f"{DESTINATION}/alert"}},
        on_failure={"url": f"{DESTINATION}/give-up", "method": "PUT", "headers": {"X-Reason": "both failed"}},
    )
    client.submit_job(
        url=f"{DESTINATION}/in-time",
        fallback_job={"url": f"{DESTINATION}/never", "trigger": {"type": "on_timeout", "timeout_ms": CENTURY_MS}},
        on_success={"url": f"{DESTINATION}/thanks", "method": "PUT"},
        on_failure_timeout_ms=CENTURY_MS,
    )
    return {"job": known, "job_id": client.submit_job(**known)["job_id"]}


def main(commit: str, *, inside: bool) -> None:
    """Run this program once more on the source of a commit, and write all stores there."""
    target = Path(__file__).parent / commit
    if inside:
        os.environ["EZTHROTTLE_OUTBOUND_GRACE"] = "1"  # the server is stopped during a call that has no end
        # The failing webhook must be due again soon, however often it was tried.
        os.environ["EZTHROTTLE_OUTBOUND_WEBHOOK_SCHEDULE"] = ",".join(map(str, [*range(3, 46, 3), 86_400]))
        for kind in STORES:
            write(kind, target / kind)
        print(f"written by {ezthrottle_provider.__file__}")
        return
    print(run(source_of(commit), "-m", __spec__.name, commit, "inside"))


if __name__ == "__main__":
    main(sys.argv[1], inside=sys.argv[2:] == ["inside"])
