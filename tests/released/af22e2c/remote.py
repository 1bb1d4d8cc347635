"""Use order keys, events and a frugal step with the engine of a server. The server may be newer than this client."""

import sys

from ezthrottle_provider import EZThrottle, Step, StepType

url, server = sys.argv[1:]
with EZThrottle(url=server) as client:
    later = client.submit_job(url=url, user_id="ada", order_key="order-17", retry_at=4_000_000_000_000)
    behind = client.submit_job(url=url, user_id="ada", order_key="order-17")
    assert later["job_id"] == client.status(behind["job_id"]).waits_for
    assert client.cancel(later["job_id"])
    assert client.wait(behind["job_id"], timeout=100).ok
    assert 2 == client.forget("ada")

    step = Step(client).url(url).type(StepType.FRUGAL).idempotent_key("report-7")
    assert 200 == step.execute()["status_code"]
    assert client.wait(step.execute()["job_id"], timeout=100).ok

    receiver = {"url": f"{url}/hook", "secret": "the secret of a receiver"}
    (receipt,) = client.send_event([receiver], "invoice.paid", {"invoice": 17})
    assert client.wait(receipt["job_id"], timeout=100).ok
    assert "active" == client.receiver(receiver["url"]).state
    assert 0 == client.resend_events(receiver["url"])
