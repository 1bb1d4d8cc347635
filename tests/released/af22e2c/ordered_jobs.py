"""Jobs in order, headers from a function, a signed event with the headers of its receiver, and forgetting a user."""

import json
import sys

from ezthrottle_provider import EZThrottle, Step, verify_webhook_signature

url = sys.argv[1]
secret = "the secret of a receiver"
asked = []


def token(call):
    asked.append(call.url)
    return {"Authorization": "Bearer fresh"}


destinations = {"127.0.0.1": {"allow_private": True, "headers": token, "max_concurrent": 4}}
with EZThrottle(store="sqlite:///ordered.db", rps=1_000, grace=1, destinations=destinations) as client:
    urls = [f"{url}/step/{number}" for number in range(5)]
    jobs = [Step(client).url(one).user_id("ada").order_key("order-17").order_stops().execute() for one in urls]
    assert all(client.wait(job["job_id"], timeout=100).ok for job in jobs)
    assert urls == asked
    assert 5 == client.forget("ada")

    receiver = {"url": f"{url}/deliver", "secret": secret, "headers": {"X-Token": "1"}}
    (receipt,) = client.send_event([receiver], "invoice.paid", {"invoice": 17}, idempotent_key="invoice-17")
    assert client.wait(receipt["job_id"], timeout=100).ok
    delivered = client.queue_and_wait(f"{url}/delivered", timeout=100).json()
    headers = {name.lower(): value for name, value in delivered["headers"].items()}
    assert ("1", receipt["event_id"]) == (headers["x-token"], headers["webhook-id"])
    assert {"invoice": 17} == json.loads(delivered["body"])["data"]
    assert verify_webhook_signature(delivered["body"].encode(), headers["x-ezthrottle-signature"], secret)[0]
    assert "active" == client.receiver(receiver["url"]).state
    assert 0 == client.resend_events(receiver["url"])
