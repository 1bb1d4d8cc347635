"""A 429 that a block reports pauses its API key, and no other."""

from ezthrottle_provider import Throttle
from ezthrottle_provider.errors import TurnTimeoutError

throttle = Throttle(rps=10, max_wait=5)
with throttle.turn("api.example.com", key="first") as turn:
    turn.report(429, {"Retry-After": "600"})

for key in ("first", "second"):
    try:
        with throttle.turn("api.example.com", key=key):
            print(key, "may call")
    except TurnTimeoutError:
        print(key, "is paused")
