"""Submit a job twice and cancel another, on a server that may be newer than this client."""

import sys

from ezthrottle_provider import EZThrottle

url, server = sys.argv[1:]
with EZThrottle(url=server) as client:
    first = client.submit_job(url=url, idempotent_key="invoice-17", order_key="acme")
    second = client.submit_job(url=url, idempotent_key="invoice-17", order_key="acme")
    assert first["job_id"] == second["job_id"]
    assert client.wait(first["job_id"], timeout=100).ok

    later = client.submit_job(url=url, retry_at=4_000_000_000_000)
    assert client.cancel(later["job_id"])
