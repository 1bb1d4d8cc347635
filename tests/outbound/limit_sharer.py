"""One of several processes that call some APIs as fast as the limits allow, until its input ends.

Arguments: "jobs", "new processes" or a kind of ``callers.py``; the URL of Redis; the namespace; and the options of each
API's URL as JSON.
"""

import asyncio
import json
import os
import select
import sys
import threading
import time

import aiohttp

from ezthrottle_provider import EZThrottle
from ezthrottle_provider.aiohttp import EZThrottleMiddleware
from testsupport.outbound.callers import KEY, TOO_LATE, caller

THREADS = 7  # for each API


async def call_in_tasks(urls, options):
    async def call(url):
        while True:
            try:
                async with session.get(url, headers=KEY) as response:
                    await response.read()
            except TimeoutError:
                await asyncio.sleep(0.5)

    async with aiohttp.ClientSession(middlewares=[EZThrottleMiddleware(**options)]) as session:
        await asyncio.gather(*map(call, list(urls) * THREADS))


def call_in_new_processes(urls, options):
    """Fork for each call, and end the child without its exit handlers, as RQ does."""
    get = caller("requests", **options)

    def fork(url):
        if child := os.fork():
            return child
        try:
            get(url)
        except TOO_LATE:
            time.sleep(0.5)
        finally:
            os._exit(0)

    children = {fork(url): url for url in urls * THREADS}
    while not select.select([sys.stdin], [], [], 0)[0]:
        url = children.pop(os.wait()[0])
        children[fork(url)] = url
    for _ in children:
        os.wait()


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

    ended = threading.Event()
    options |= {"redis_url": redis_url, "max_wait": 3}
    if kind == "aiohttp":
        threading.Thread(target=asyncio.run, args=(call_in_tasks(options_by_url, options),), daemon=True).start()
        sys.stdin.read()
        return
    if kind == "new processes":
        call_in_new_processes(list(options_by_url), options)
        return

    get = caller(kind, **options)

    def call(url):
        while not ended.wait(0.001):
            try:
                get(url)
            except TOO_LATE:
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
