"""Cancel ordered jobs together, and stop a receiver's events, on a server that may be newer than this client."""

import sys

from ezthrottle_provider import EZThrottle

url, server = sys.argv[1:]
with EZThrottle(url=server) as client:
    jobs = client.submit_many([{"url": url, "order_key": "order-17", "retry_at": 4_000_000_000_000}] * 3)
    assert 3 == client.cancel_many([job["job_id"] for job in jobs])
    assert client.queue_and_wait(url, order_key="order-17", timeout=100).ok

    receiver = {"url": f"{url}/hook", "secret": "the secret of a receiver"}
    client.stop_events(receiver["url"])
    (receipt,) = client.send_event([receiver], "invoice.paid", {"invoice": 17})
    assert "receiver_gone" == client.wait(receipt["job_id"], timeout=100).reason
    assert 1 == client.resend_events(receiver)
