"""One of several processes that call some APIs as fast as the limits allow, until its input ends.

Arguments: "jobs", "httpx" or "requests"; the URL of Redis; the namespace; and the options of each API's URL as JSON.
"""

import json
import sys
import threading

import httpx
import requests

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.httpx import EZThrottleTransport
from ezthrottle_provider.requests import EZThrottleAdapter

KEY = {"Authorization": "Bearer one-key-for-all"}
THREADS = 7  # for each API


def main(kind, redis_url, namespace, options_by_url):
    destinations = {url.removeprefix("http://"): options for url, options in options_by_url.items()}
    options = {"namespace": namespace, "destinations": destinations}
    print("ready", flush=True)
    sys.stdin.readline()

    if kind == "jobs":
        with EZThrottle(store=redis_url, plaintext=True, allow_private=True, grace=1, **options) as client:
            client.submit_many([{"url": url, "headers": KEY} for url in options_by_url for _ in range(600)])
            sys.stdin.read()
        return

    if kind == "httpx":
        client = httpx.Client(transport=EZThrottleTransport(redis_url=redis_url, max_wait=3, **options))
    else:
        client = requests.Session()
        client.mount("http://", EZThrottleAdapter(redis_url=redis_url, max_wait=3, **options))

    ended = threading.Event()

    def call(url):
        while not ended.wait(0.001):
            try:
                client.get(url, headers=KEY)
            except (httpx.PoolTimeout, requests.ConnectTimeout):
                ended.wait(0.5)

    threads = [threading.Thread(target=call, args=(url,), daemon=True) for url in list(options_by_url) * THREADS]
    for thread in threads:
        thread.start()
    sys.stdin.read()
    ended.set()
    for thread in threads:
        thread.join(0.05)


if __name__ == "__main__":
    main(*sys.argv[1:4], json.loads(sys.argv[4]))
