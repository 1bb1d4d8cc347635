"""Locust scenario: quiet customers call an API, and after some seconds another customer floods it.

With ``--export-path``, that customer is an exporter: its flood is a few slow requests at a time.

The file needs only Locust, so you can copy it. ``docs/testing.md`` explains its options and its result.

    locust -f noisy_neighbour.py --headless --host http://127.0.0.1:8000 --path /items/1 \\
        --flood-key KEY --quiet-keys KEY,KEY

Locust's users wait for their responses, so a stall hides the requests that they would have sent meanwhile.
``bench_isolation`` counts those too.
"""

import random
import re
import sys
import time
from argparse import ArgumentTypeError
from http import HTTPStatus
from itertools import count
from typing import Any, Final

from locust import FastHttpUser, LoadTestShape, between, events, task
from locust.env import Environment
from locust.runners import WorkerRunner

__all__ = ["Everybody", "Exporter", "Flood", "Quiet"]

_RUN_TIME_S: Final = 60  # without --run-time, so that a forgotten flood ends
_QUIET_PAUSE_S: Final = 1.0  # of each quiet user, on average
_USERS_STARTED_PER_S: Final = 100.0  # Locust warns above this rate
_RANGE: Final = re.compile(r"\{(\d+)-(\d+)\}")
_REJECTIONS: Final = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)

# The names of the requests in Locust's statistics.
_FLOOD: Final = "flood"
_EXPORT: Final = "export"
_ALONE: Final = "quiet, alone"
_ONSET: Final = "quiet, flood begins"
_IN_FLOOD: Final = "quiet, in flood"


def _key_header(text: str) -> str:
    if not re.fullmatch(r"[\w-]+:.*\{key\}.*", text):
        raise ArgumentTypeError("write it as 'Authorization: Bearer {key}'")
    return text


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise ArgumentTypeError("must be a whole number above 0")
    return int(text)


@events.init_command_line_parser.add_listener
def _add_options(parser: Any) -> None:
    add = parser.add_argument
    add("--path", default="/", help="path and query; {1-100} becomes a random number in that range")
    add("--flood-path", default="", help="another path for the flood")
    add("--export-path", default="", help="a slow path; an exporter fetches it in place of the quick flood")
    add("--method", default="GET", type=str.upper, help="HTTP method")
    add("--body", default="", help="JSON body of each request")
    add("--key-header", default="X-API-Key: {key}", type=_key_header, help="the header that carries a key")

    # The web UI would show the keys to everybody who can open it.
    add("--flood-key", default="", env_var="LOCUST_FLOOD_KEY", include_in_web_ui=False, help="key of the flood")
    add("--quiet-keys", default="", env_var="LOCUST_QUIET_KEYS", include_in_web_ui=False, help="other keys: A,B,C")

    add("--flood-connections", default=64, type=_positive, help="open requests of the flood")
    add("--export-connections", default=12, type=_positive, help="open requests of the exporter")
    add("--quiet-users", default=20, type=_positive, help="each sends about one request a second")
    add("--calm-seconds", default=15.0, type=float, help="time before the flood")
    # The automatic limit takes some seconds to find, and frees a WSGI server's threads only after 4 more.
    add("--onset-seconds", default=8.0, type=float, help="start of the flood, which is reported separately")
    add("--max-slowdown", default=0.0, type=float, help="fail if the quiet p95 grows by a larger factor")


def _quiet_keys(options: Any) -> list[str]:
    return options.quiet_keys.replace(",", " ").split()


@events.init.add_listener
def _check_keys(environment: Environment, **_: Any) -> None:
    # A worker of a distributed run gets its options later, from the master.
    if isinstance(environment.runner, WorkerRunner):
        return

    options = environment.parsed_options
    if not options.flood_key.strip() or not _quiet_keys(options):
        sys.exit("Pass API keys of different customers as --flood-key KEY and --quiet-keys KEY,KEY.")
    if options.flood_key.strip() in _quiet_keys(options):
        sys.exit("--flood-key is one of --quiet-keys: the flood needs a customer of its own.")


@events.quitting.add_listener
def _report_slowdown(environment: Environment, **_: Any) -> None:
    if isinstance(environment.runner, WorkerRunner):
        return

    options = environment.parsed_options
    entries = {entry.name: entry for entry in environment.stats.entries.values() if entry.num_requests}
    if environment.stats.total.num_failures:
        print("Failed: some requests got an error. Locust's error report lists them.")
        return
    noisy = _EXPORT if options.export_path else _FLOOD
    if not {_ALONE, _IN_FLOOD, noisy} <= entries.keys():
        print("Failed: a phase had no served request. Raise --run-time or --calm-seconds, or the flood's quota.")
        environment.process_exit_code = options.exit_code_on_error
        return

    # Locust rounds to whole milliseconds, so a fast API may show 0.
    alone_ms = max(1, entries[_ALONE].get_response_time_percentile(0.95))
    in_flood_ms = max(1, entries[_IN_FLOOD].get_response_time_percentile(0.95))
    slowdown = in_flood_ms / alone_ms
    print(f"Quiet customers' p95: {alone_ms} ms alone, {in_flood_ms} ms in the flood ({slowdown:.1f} times).")
    if options.max_slowdown and slowdown > options.max_slowdown:
        print(f"Failed: --max-slowdown is {options.max_slowdown:g}.")
        environment.process_exit_code = 1


def _random_number(bounds: re.Match[str]) -> str:
    low, high = sorted(map(int, bounds.groups()))
    return str(random.randint(low, high))


class Customer(FastHttpUser):
    """A client with an API key."""

    abstract = True
    insecure = False  # Locust would otherwise send the keys without checking the server's certificate

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self.options = environment.parsed_options
        self.flood_begins_at = time.monotonic() + self.options.calm_seconds

    def send(self, name: str, path: str, key: str) -> float:
        """Send a request. Return the seconds to wait if the noisy customer is rejected, and otherwise 0."""
        header, _, template = self.options.key_header.partition(":")
        headers = {header: template.strip().replace("{key}", key)}
        if self.options.body:
            headers["Content-Type"] = "application/json"

        # A redirect would take the load, and the key, to a place that nobody named.
        with self.client.request(
            self.options.method,
            _RANGE.sub(_random_number, path),
            name=name,
            headers=headers,
            data=self.options.body.encode() or None,
            allow_redirects=False,
            catch_response=True,
        ) as response:
            if name in (_FLOOD, _EXPORT) and response.status_code in _REJECTIONS:
                response.request_meta["name"] = f"{name}, rejected"
                response.success()
                retry_after = response.headers.get("retry-after", "")
                return float(retry_after) if retry_after.isdecimal() else 1.0
            if response.status_code >= HTTPStatus.MULTIPLE_CHOICES:
                response.failure(f"status {response.status_code}")
        return 0.0


class Flood(Customer):
    """One of the flooding customer's connections, each of which sends again as soon as it has a response."""

    def on_start(self) -> None:
        """Wait for the end of the calm period. Locust patches ``time.sleep``, so the other users go on."""
        time.sleep(self.options.calm_seconds)

    @task
    def flood(self) -> None:
        """Send a request, and obey its Retry-After."""
        path = self.options.flood_path or self.options.path
        wait_s = self.send(_FLOOD, path, self.options.flood_key.strip())
        time.sleep(wait_s)


class Exporter(Customer):
    """One of the exporting customer's connections. Its rate is tiny, but each request occupies the API for long."""

    def on_start(self) -> None:
        """Wait for the end of the calm period."""
        time.sleep(self.options.calm_seconds)

    @task
    def export(self) -> None:
        """Fetch an export, and obey its Retry-After."""
        wait_s = self.send(_EXPORT, self.options.export_path, self.options.flood_key.strip())
        time.sleep(wait_s)


class Quiet(Customer):
    """A user of a customer that stays far below its share."""

    wait_time = between(0.5 * _QUIET_PAUSE_S, 1.5 * _QUIET_PAUSE_S)  # locust's constant pacing sends all at once
    numbers = count()

    def on_start(self) -> None:
        """Take the next key, and start at a random moment: together the users would be a burst."""
        keys = _quiet_keys(self.options)
        self.key = keys[next(self.numbers) % len(keys)]
        time.sleep(random.uniform(0.0, _QUIET_PAUSE_S))

    @task
    def use(self) -> None:
        """Send a request, named after the phase of the run."""
        self.send(self._phase(), self.options.path, self.key)

    def _phase(self) -> str:
        flood_age_s = time.monotonic() - self.flood_begins_at
        if flood_age_s < 0.0:
            return _ALONE
        if flood_age_s < self.options.onset_seconds:
            return _ONSET
        return _IN_FLOOD


class Everybody(LoadTestShape):
    """All users from the start, until ``--run-time`` is over."""

    use_common_options = True

    def tick(self) -> tuple[int, float, list[type[Customer]]] | None:
        """Return the number of users, how many start in a second, and their kinds."""
        options = self.runner.environment.parsed_options
        if self.get_run_time() > (options.run_time or _RUN_TIME_S):
            return None

        Flood.fixed_count = options.flood_connections
        Quiet.fixed_count = options.quiet_users
        Exporter.fixed_count = options.export_connections
        noisy = Exporter if options.export_path else Flood
        return noisy.fixed_count + Quiet.fixed_count, _USERS_STARTED_PER_S, [noisy, Quiet]
