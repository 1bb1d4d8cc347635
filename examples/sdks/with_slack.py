"""A Slack client that keeps to the rate limit of each API method, and waits out a 429 on any page of a list.

Use it:   copy this file, and create `Slack(token)` instead of `WebClient(token)`

All requests of a WebClient go through one method. It is private to slack_sdk, and tested with version 3. It gets the
whole request as bytes, so it is repeatable, also with a file.
"""

import os
from functools import partial

from slack_sdk import WebClient

from ezthrottle_provider import Throttle

throttle = Throttle(rps=10, repeatable=True, redis_url=os.environ.get("REDIS_URL"))  # without Redis: for this machine


class Slack(WebClient):
    def _perform_urllib_http_request_internal(self, url, req):
        return throttle.call(url, partial(super()._perform_urllib_http_request_internal, url, req), key=self.token)
