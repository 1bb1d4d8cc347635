"""Makes PyGithub keep to GitHub's rate limits, and wait out a 429.

Use it:   copy this file, and import it before you create a `Github`

`Github(seconds_between_requests=None)` turns off PyGithub's own delays, which you no longer need.
"""

import os

from github.Requester import HTTPRequestsConnectionClass, HTTPSRequestsConnectionClass, Requester

from ezthrottle_provider.requests import EZThrottleAdapter

adapter = EZThrottleAdapter(rps=10, max_wait=120, redis_url=os.environ.get("REDIS_URL"))


class Connection(HTTPSRequestsConnectionClass):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.session.mount("https://", adapter)

    def close(self):
        """The adapter keeps its connections for the next request."""


Requester.injectConnectionClasses(HTTPRequestsConnectionClass, Connection)
