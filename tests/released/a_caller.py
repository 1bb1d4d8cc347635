"""A program with an HTTP client of its own, whose calls are paced: ``python a_caller.py URL REDIS RPS CALLS``.

It begins when its input ends, and then prints the status of each answer.
"""

import sys

import httpx

from ezthrottle_provider.httpx import EZThrottleTransport

__all__: list[str] = []


def main(url: str, redis_url: str, rps: str, calls: str) -> None:
    with httpx.Client(transport=EZThrottleTransport(rps=float(rps), redis_url=redis_url), timeout=60) as client:
        print("ready", flush=True)
        sys.stdin.read()
        print(*(client.get(url).status_code for _ in range(int(calls))))


if __name__ == "__main__":
    main(*sys.argv[1:])
