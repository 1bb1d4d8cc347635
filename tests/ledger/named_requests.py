"""Requests to a WSGI app that names the customer which each brings along."""

import re

from ezthrottle_provider import WSGIFairQueue, set_customer


def app(environ, start_response):
    set_customer(environ, environ["test.customer"])
    start_response("500 Failed" if environ["PATH_INFO"] == "/fail" else "200 OK", [])
    return [b""]


def get(provider, customer, path="/"):
    """Return the status, and the remainders and the policies that the response states."""
    started = []
    environ = {"REQUEST_METHOD": "GET", "PATH_INFO": path, "REMOTE_ADDR": "192.0.2.1"}
    environ |= {"HTTP_X_API_KEY": customer.id, "test.customer": customer}
    body = WSGIFairQueue(app, provider=provider)(environ, lambda *arguments: started.append(arguments))
    getattr(body, "close", lambda: None)()
    status, headers = started[-1]
    headers = dict(headers)
    # Free slots are stated only until a worker hears of the other.
    remainders = re.findall(r'"(?!concurrency)([^",;]+)";r=(\d+)', headers.get("ratelimit", ""))
    return int(status[:3]), remainders, headers.get("ratelimit-policy")
