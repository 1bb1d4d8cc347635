"""Submit a job with metadata and read its result, on a server that may be newer than this client."""

import sys

from ezthrottle_provider import EZThrottle

url, server = sys.argv[1:]
with EZThrottle(url=server) as client:
    receipt = client.submit_job(url=url, method="PUT", body={"price": 1.5}, metadata={"order": 17})
    assert client.wait(receipt["job_id"], timeout=100).ok
