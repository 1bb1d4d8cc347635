"""Locust scenario: 20 quiet customers, and after some seconds a flood of another one.

``make loadtest`` runs it headless and judges it. Locust's web UI can run it against any API that answers
``GET /work?<microseconds>``:

    locust -f loadtests/noisy_neighbour.py --host http://127.0.0.1:8000

Locust's users wait for their responses, so a stall hides the requests that they would have sent meanwhile.
``bench_isolation`` counts those too.
"""

from __future__ import annotations

import random
import time
from http import HTTPStatus
from itertools import count
from typing import Any, Final

from locust import FastHttpUser, LoadTestShape, between, events, task

__all__ = ["Everybody", "Flood", "Quiet"]

_FLOOD_CONNECTIONS: Final = 64
_QUIET_CUSTOMERS: Final = 20
_QUIET_PAUSE_S: Final = 1.0  # of each, on average: together an eighth of what 8 workers can do
_SERVICE_US: Final = (30_000, 70_000)
_ONSET_S: Final = 8.0  # of the flood: the limit is found, and frees threads by rejections only after 4 s more


@events.init_command_line_parser.add_listener
def _add_options(parser: Any) -> None:
    parser.add_argument("--calm-seconds", type=float, default=15.0, help="before the flood begins")


class Customer(FastHttpUser):
    """A client with an API key."""

    abstract = True
    key = "free-flood"

    @property
    def flood_age_s(self) -> float:
        """The seconds since the flood began; negative before that."""
        return self.environment.shape_class.get_run_time() - self.environment.parsed_options.calm_seconds

    def send(self, name: str) -> float:
        """Send a request; return the seconds that the API asks the flood to wait."""
        path, headers = f"/work?{random.randint(*_SERVICE_US)}", {"x-api-key": self.key}
        with self.client.get(path, headers=headers, name=name, catch_response=True) as response:
            if response.status_code == HTTPStatus.TOO_MANY_REQUESTS and name == "flood":
                response.success()  # the rejection is intended
                return float(response.headers["retry-after"])
        return 0.0


class Flood(Customer):
    """One of the flooding customer's connections, each of which sends again as soon as it has a response."""

    fixed_count = _FLOOD_CONNECTIONS

    def on_start(self) -> None:
        """Wait for the end of the calm period. Locust patches ``time.sleep``, so the other users go on."""
        time.sleep(max(0.0, -self.flood_age_s))

    @task
    def flood(self) -> None:
        """Send a request, and obey its Retry-After."""
        time.sleep(self.send("flood"))


class Quiet(Customer):
    """A customer far below its share."""

    fixed_count = _QUIET_CUSTOMERS
    wait_time = between(0.5 * _QUIET_PAUSE_S, 1.5 * _QUIET_PAUSE_S)  # locust's constant pacing sends all at once
    numbers = count(1)

    def on_start(self) -> None:
        """Take a key, and start at a random moment: together they would be a burst."""
        self.key = f"free-{next(self.numbers)}"
        time.sleep(random.uniform(0.0, _QUIET_PAUSE_S))

    @task
    def use(self) -> None:
        """Send a request, named after the phase of the run."""
        age_s = self.flood_age_s
        self.send("quiet, alone" if age_s < 0.0 else "quiet, flood begins" if age_s < _ONSET_S else "quiet, in flood")


class Everybody(LoadTestShape):
    """All users from the start, until ``--run-time`` is over."""

    use_common_options = True

    def tick(self) -> tuple[int, float] | None:
        """Return the number of users, and how many start in a second."""
        run_time_s = self.runner.environment.parsed_options.run_time
        if run_time_s and self.get_run_time() > run_time_s:
            return None
        return _FLOOD_CONNECTIONS + _QUIET_CUSTOMERS, 1000.0
