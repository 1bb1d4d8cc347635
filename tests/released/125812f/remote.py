"""Submit a POST that names a status to retry, to a server that may be newer than this client."""

import sys

from ezthrottle_provider import EZThrottle

url, server = sys.argv[1:]
with EZThrottle(url=server) as client:
    receipt = client.submit_job(url=url, method="POST", body="{}", retry_policy={"retry_codes": [502]})
    assert client.wait(receipt["job_id"], timeout=100).ok
