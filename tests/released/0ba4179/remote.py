"""Submit a job with numbers as ids, and ask why another waits, on a server that may be newer than this client."""

import sys

from ezthrottle_provider import EZThrottle

url, server = sys.argv[1:]
with EZThrottle(url=server) as client:
    first = client.submit_job(url=url, user_id=7, idempotent_key=17)
    assert client.wait(first["job_id"], timeout=100).ok
    assert "completed" == client.submit_job(url=url, user_id=7, idempotent_key=17)["status"]

    later = client.submit_job(url=url, retry_at=4_000_000_000_000)
    assert "scheduled" == client.status(later["job_id"]).wait_reason
    assert client.cancel(later["job_id"])
