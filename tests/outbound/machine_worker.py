"""One of several processes of an app without Redis. It prints how many of its calls were too late.

Arguments: a kind of ``callers.py`` or "call"; the URL; the options as JSON; and the number of calls.
"""

import json
import sys
from functools import partial

import httpx

from ezthrottle_provider import Throttle
from testsupport.outbound.callers import KEY, TOO_LATE, caller


def through_call(**options):
    throttle = Throttle(**options)
    client = httpx.Client(headers=KEY)
    return lambda url: throttle.call(url, partial(client.get, url), key="one-key-for-all")


def main(kind, url, options, calls):
    get = through_call(**options) if kind == "call" else caller(kind, **options)
    print("ready", flush=True)
    sys.stdin.readline()

    too_late = 0
    for _ in range(calls):
        try:
            get(url)
        except TOO_LATE:
            too_late += 1
    print(too_late, flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3]), int(sys.argv[4]))
